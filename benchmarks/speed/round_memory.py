"""Measure the peak memory of a synchronization method, with two replicas.

    mpirun -n 8 python -m benchmarks.speed.round_memory {dense,sparseloco,diloco,ortholoco,leader}

An MLP of 17 million parameters trains with AdamW, with a round after each step. The peak is the
mean over the ranks, and includes the interpreter, the evaluation, the checkpoint and the export.
"""

from __future__ import annotations

import argparse
import resource
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import mpi

WIDTH = 4096
N_PARAMS = (64 + 1) * WIDTH + (WIDTH + 1) * (WIDTH + 10)
RULES: dict[str, dict[str, Any]] = {
    "dense": {},
    "sparseloco": {"kind": "qsparse", "density": 1 / 64, "chunk": 4096, "mean_over": "senders"}
    | {"residual_decay": 0.95, "clip_to_median": True},
    "diloco": {"kind": "average", "outer": {"kind": "nesterov"}},
    "ortholoco": {"kind": "ortholoco"},
    "leader": {"kind": "leader"},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("method", choices=RULES)
    parser.add_argument("--steps", type=int, default=9)
    args = parser.parse_args()
    method = args.method
    comm = mpi.start()
    tree: dict[str, Any] = {
        "data": {"kind": "digits"},
        "model": {"kind": "mlp", "widths": [WIDTH, WIDTH]},
        "optimizer": {"kind": "adamw"},
        "lr": {"base": 1e-4},
        "batch": {"batch_global": 16},
        "train": {"steps": args.steps, "device": "cpu"},
        "exchange": {"dense_backend": "mpi"},
        "record": {"progress": "none"},
    }
    if RULES[method]:
        tree["exchange"]["scope"] = f"size:{comm.size // 2}"
        tree["sync"] = [RULES[method] | {"every": 1}]
    with tempfile.TemporaryDirectory() as own:
        options = TrainCommandOptions(out=Path(comm.broadcast_json(own), "run"))
        run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), options)
        peaks_kib = comm.allgather_json(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
    if comm.rank == 0:
        peak = np.mean(peaks_kib) * 1024 / N_PARAMS
        print(f"{method}: {peak:.1f} bytes per parameter at the peak")


if __name__ == "__main__":
    main()
