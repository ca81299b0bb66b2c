"""Saves checkpoints whose tensors several ranks share."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import torch

from hpctrain.clock import ProgressSnapshot
from hpctrain.control.run_manager import RunManager
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.rank_consistency_check import RankConsistencySpec
from hpctrain.runs.config import CheckpointConfig
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange, shard_bounds
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.threads import run_threads

N = 23


def vector(seed: int) -> torch.Tensor:
    return torch.randint(-99, 99, (N,), generator=torch.Generator().manual_seed(seed)) * 12.0


def make_states(rank: int, size: int, width: int) -> dict[str, State]:
    """Return a rank's states in a job whose replicas have `width` ranks each."""
    of_rank = tuple(r // width for r in range(size))
    layout = ReplicaLayout(of_rank, None, rank, (1,) * (size // width))
    replica, own = of_rank[rank], slice(*shard_bounds(N, rank % width, width))
    pieces = FlatVectorLayout(0, 1, (StridedRange.contiguous(own.start, own.stop),))
    copies = FlatVectorLayout(replica, size // width, pieces.spans)
    per_replica = {
        "model": {f"param.{i}": Placed(vector(10 * replica + i)) for i in range(4)},
        "exchange": {"residual": Placed(vector(100 + replica)[own], "pieces", "sum", pieces)},
        "sync": {
            "center": Placed(vector(200)[own], "pieces", "keep", pieces, is_common=True),
            "memory": Placed(vector(300 + replica)[own], "pieces", "keep", pieces),
            "leader": Placed(vector(400 + rank), "per_rank", "reset"),
        },
    }
    return {part: layout.mark_state_per_replica(State(t)) for part, t in per_replica.items()} | {
        "table": State({f"{i}": Placed(vector(500 + i)) for i in range(5)}),
        "hybrid": State({"w": Placed(vector(600)[own], "pieces", "keep", copies, is_common=True)}),
        "random": State(),
        "replicas": State(counters={"of_rank": " ".join(map(str, of_rank))}),
    }


def on_ranks(size: int, body):
    return run_threads(size, body, node_of=[rank // 2 for rank in range(size)])


def save(folder: Path, size: int, states, *, step: int = 1, compact: bool = False) -> Path:
    def body(comm):
        with ExitStack() as cleanup:
            watchdog = SimpleNamespace(mark_step_phase=lambda phase: None)
            manager = RunManager(
                comm, None, CheckpointConfig(compact=compact), None, cleanup, watchdog
            )
            manager.checkpointer.folder = folder
            parts, position = states(comm.rank), ProgressSnapshot(step, 0, 0)
            manager.preallocate_host_buffers(parts)
            manager.start_checkpoint(position, parts, {"table": RankConsistencySpec()})
            manager.wait_for_checkpoint(position)
            manager.checkpointer.raise_if_last_save_failed()

    on_ranks(size, body)
    return folder / manifest.step_folder_name(step)
