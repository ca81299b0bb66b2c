"""Compares the state that a resumed run restores with the files of its checkpoint.

The files are read without hpctrain's own reader. As a program, this file runs a released script,
and each rank writes `restored.RANK.pt`:

    mpirun -n 2 hpctrain run --ddp restored.py script.py KIND
"""

from __future__ import annotations

import json
import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors.torch import load_file

from hpctrain.custom_loop.resume.loop_checkpoints import LoopCheckpoints
from hpctrain.state import State, StridedRange
from hpctrain.trainer.trainer import Trainer
from tests.support.stored_runs import stored_path

NOTICE = "continues under today's training rules"
COMPONENTS = ("model", "average", "optimiser", "optimizer", "exchange")
UNUSED = ("exchange/clip",)
"""Top-k of 0.1.0 saved its last clipping factor, which is now computed in every step."""
POSITION = ("clock/step", "clock/samples", "order/epoch", "order/cursor")
"""The counters of a configured run's position. A script shows its own by its next loss."""

RankState = dict[str, dict[str, Any]]
"""A rank's "tensors", "pieces" and "counters", each by a key such as "exchange/residual"."""


def _copy_state(parts: dict[str, State]) -> RankState:
    copied: RankState = {"tensors": {}, "pieces": {}, "counters": {}}
    for part, state in parts.items():
        copied["counters"] |= {f"{part}/{name}": value for name, value in state.counters.items()}
        for name, placed in state.tensors.items():
            copied["tensors"][f"{part}/{name}"] = placed.tensor.detach().cpu().clone()
            if placed.pieces:
                copied["pieces"][f"{part}/{name}"] = asdict(placed.pieces)
    return copied


@contextmanager
def record_restored() -> Iterator[dict[int, RankState]]:
    """Record, by rank, what the components of a run or a script hold right after their restore."""
    ranks: dict[int, RankState] = {}
    restore_run = Trainer.load_state_dict
    restore_script = LoopCheckpoints._restore

    def record_run(trainer: Trainer, parts: dict[str, State]) -> None:
        restore_run(trainer, parts)
        ranks[trainer.ctx.comm.rank] = _copy_state(trainer.state_dict())

    def record_script(loop: LoopCheckpoints, parts: dict[str, State], *, at_batch: bool) -> None:
        restore_script(loop, parts, at_batch=at_batch)
        ranks[loop._comm.rank] = _copy_state(loop._state.collect_state())

    with (
        patch.object(Trainer, "load_state_dict", record_run),
        patch.object(LoopCheckpoints, "_restore", record_script),
    ):
        yield ranks


def read_script_recording(folder: Path) -> dict[int, RankState]:
    """Join the recordings that the ranks of a script wrote in their working directory."""
    paths = folder.glob("restored.*.pt")
    return {int(path.name.split(".")[1]): torch.load(path, weights_only=True) for path in paths}


def _read_checkpoint(folder: Path) -> dict[int, RankState]:
    index = json.loads((folder / "state.json").read_text())
    counters = {
        f"{part}/{name}": value
        for part, content in index["parts"].items()
        for name, value in content["counters"].items()
    }
    common_file = folder / "replicated.safetensors"  # replicas may have no tensor in common
    replicated = load_file(common_file) if common_file.exists() else {}
    ranks = {}
    for rank in range(index["size"]):
        own = load_file(folder / f"rank-{rank:05d}.safetensors")
        entries = json.loads((folder / f"rank-{rank:05d}.json").read_text())["tensors"]
        for key, entry in entries.items():
            if key not in own and "owner" in entry:  # one replica of a shard writes it for all
                own[key] = ranks[entry["owner"]]["tensors"][key]
        pieces = {key: entry["pieces"] for key, entry in entries.items() if entry.get("pieces")}
        ranks[rank] = {"tensors": replicated | own, "pieces": pieces, "counters": counters}
    return ranks


def _sum_pieces(ranks: dict[int, RankState], key: str) -> torch.Tensor:
    """Add up all ranks' pieces of a flat vector. Buckets and routes do not change this sum."""
    indices, values = [], []
    for state in ranks.values():
        if key in state["pieces"]:
            indices += [StridedRange(**span).indices() for span in state["pieces"][key]["spans"]]
            values.append(state["tensors"][key].double())
    return torch.bincount(torch.cat(indices), torch.cat(values))


def assert_restored(actual: dict[int, RankState], name: str) -> None:
    """Compare weights, optimizer state, residuals and position with a run such as "0.6.0/full"."""
    stored = _read_checkpoint(max(stored_path(name).glob("checkpoints/step-*")))
    assert actual.keys() == stored.keys()
    compared = set()
    for rank, state in stored.items():
        for key, tensor in state["tensors"].items():
            if not key.startswith(COMPONENTS) or key in UNUSED:
                continue
            label = f"rank {rank}: {key}"
            if key in state["pieces"]:
                found, wanted = _sum_pieces(actual, key), _sum_pieces(stored, key)
                # With other routes, a node adds the residual that it held as a leader to its own.
                is_residual = key.endswith("/residual")
                tolerance = 1e-6 * float(wanted.abs().max()) if is_residual else 0.0
            else:
                found, wanted = actual[rank]["tensors"][key], tensor
                tolerance = 0.0
            torch.testing.assert_close({label: found}, {label: wanted}, rtol=0, atol=tolerance)
            compared.add(key)
        for key in state["counters"].keys() & POSITION:
            assert actual[rank]["counters"][key] == state["counters"][key], key
    assert any(key.startswith("model") for key in compared)


def assert_topk_restored(actual: dict[int, RankState], name: str) -> None:
    """Like `assert_restored`, and each rank must hold its own residuals and the bases bit for bit.

    The run must have top-k with owners and a low-rank part, and resume on its own nodes and groups.
    """
    assert_restored(actual, name)
    stored = _read_checkpoint(max(stored_path(name).glob("checkpoints/step-*")))
    has_values = set()
    for rank, state in stored.items():
        for key, tensor in state["tensors"].items():
            kind = key.rpartition("/")[2]
            if kind not in ("residual", "low_rank_powers", "mean_squares"):
                continue
            assert torch.equal(actual[rank]["tensors"][key], tensor), f"rank {rank}: {key}"
            parts = {kind: tensor}
            if pieces := state["pieces"].get(key):
                own_spans = pieces["spans"][: len(pieces["spans"]) - pieces.get("spare", 0)]
                n_own = sum(len(StridedRange(**span).indices()) for span in own_spans)
                parts = {kind: tensor[:n_own], "owner's residual": tensor[n_own:]}
            has_values |= {label for label, part in parts.items() if part.any()}
    assert has_values == {"residual", "owner's residual", "low_rank_powers", "mean_squares"}


if __name__ == "__main__":
    del sys.argv[0]
    with record_restored() as recording:
        runpy.run_path(sys.argv[0], run_name="__main__")
    for number, rank_state in recording.items():
        torch.save(rank_state, f"restored.{number}.pt")
