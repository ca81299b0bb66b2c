"""Compares the memory and step time of a sharded (ZeRO stage 1) and an unsharded optimizer.

The model is a stack of linear layers with 1e8 parameters, trained with AdamW over MPI. Memory is
the growth of the process since before the model was built, between two steps and at its peak during
one. Steps of both kinds alternate in one job, and the slowest rank's time counts.

    tools/launch 4 -- python -m benchmarks.speed.sharded_optimizer [--width 2048] [--out FILE.json]
"""

from __future__ import annotations

import ctypes
import gc
import statistics
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import build_exchange, make_parser, write_results
from hpctrain.optimiser import AdamW
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator

LAYERS = 24
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
"""Option numbers of `mallopt`, from malloc.h."""
SAMPLES = 4
DENSE = {"kind": "dense", "dense_backend": "mpi"}
KINDS = {"whole": False, "sharded": True}


def read_memory_bytes(name: str) -> int:
    """Return this process's current ("VmRSS") or peak ("VmHWM") resident memory in bytes."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1]) * 1024
    raise KeyError(name)


def reset_peak_memory() -> None:
    Path("/proc/self/clear_refs").write_text("5")


class TrainingSetup:
    """One model with its dense exchange and its optimizer."""

    def __init__(self, comm: Communicator, width: int, sharded: bool) -> None:
        torch.manual_seed(0)
        layers = [nn.Linear(width, width, bias=False) for _ in range(LAYERS)]
        model = nn.Sequential(*layers)
        config = AdamW(sharded=sharded)
        self.flat, self.exchange, self.optimiser = build_exchange(DENSE, model, comm, config)
        self.inputs = torch.randn(SAMPLES, width)

    def time_step(self) -> float:
        """Run one training step, and return its duration in seconds."""
        began = time.perf_counter()
        self.flat.zero_grad()
        self.exchange.arm()
        self.flat.module(self.inputs).square().mean().backward()
        self.exchange.finish()
        self.exchange.apply(keep=True)
        self.optimiser.step(1e-4)
        self.exchange.spread()
        return time.perf_counter() - began


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--steps", type=int, default=12)
    args = parser.parse_args()
    # Return freed memory to the system, so that the process size shows what is in use.
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 20)
    comm = mpi.start()
    torch.set_num_threads(1)
    results: dict[str, dict[str, float]] = {kind: {} for kind in KINDS}
    for kind, sharded in KINDS.items():
        before = read_memory_bytes("VmRSS")
        training = TrainingSetup(comm, args.width, sharded)
        training.time_step()
        gc.collect()
        between = read_memory_bytes("VmRSS") - before
        reset_peak_memory()
        training.time_step()
        size = training.flat.n_params
        results[kind] |= {
            "bytes_between_steps": between / size,
            "bytes_at_most": (read_memory_bytes("VmHWM") - before) / size,
        }
        training.exchange.close()
        del training
        gc.collect()
    # Time with normal settings, under which glibc reuses the memory that each step frees.
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 25)
    libc.mallopt(M_TRIM_THRESHOLD, 1 << 26)
    both = {kind: TrainingSetup(comm, args.width, sharded) for kind, sharded in KINDS.items()}
    times: dict[str, list[float]] = {kind: [] for kind in KINDS}
    for number in range(args.steps + 1):
        for kind, training in both.items():
            comm.barrier()
            slowest = np.array([training.time_step()])
            comm.allreduce(slowest, "max")
            if number:
                times[kind].append(float(slowest[0]))
    ratio = statistics.median(b / a for a, b in zip(*times.values(), strict=True))
    for kind in KINDS:
        results[kind]["step_s"] = statistics.median(times[kind])
    if comm.rank == 0:
        record = {
            "machine": describe_machine(),
            "ranks": comm.size,
            "parameters": size,
            "found": results,
            "steps_s": times,
            "sharded_over_whole": ratio,
        }
        for kind, values in results.items():
            print(f"{kind:8}", "  ".join(f"{name} {value:.2f}" for name, value in values.items()))
        print(f"sharded over whole, median of pairs of steps: {ratio:.3f}")
        write_results(args.out, record)


if __name__ == "__main__":
    main()
