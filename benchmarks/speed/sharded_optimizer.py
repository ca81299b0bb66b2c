"""An optimiser whose memory is divided over the ranks, beside one that is not: memory and time.

A stack of linear layers with 1e8 parameters under AdamW, gradients by MPI. Memory is what the
process grew by from before the model was made: between two steps, and at its highest during one.
Steps of both kinds take turns in one job; the slowest rank's time counts.

    tools/launch 4 -- python -m benchmarks.speed.sharded_optimizer [--width 2048] [--steps 12] [--out FILE.json]
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import statistics
import time
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import nn

from benchmarks.machine import describe_machine
from hpctrain.exchange import Dense
from hpctrain.exchange.context import ExchangeContext
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser import AdamW
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_reducer

LAYERS = 24
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
"""Of malloc.h."""
SAMPLES = 4
KINDS = {"whole": False, "sharded": True}


def memory(name: str) -> int:
    """Bytes of this process: "VmRSS" now, "VmHWM" at most since `forget_peak`."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1]) * 1024
    raise KeyError(name)


def forget_peak() -> None:
    Path("/proc/self/clear_refs").write_text("5")


class Training:
    """One model with its exchange and optimiser."""

    def __init__(self, comm: Communicator, width: int, sharded: bool) -> None:
        torch.manual_seed(0)
        layers = [nn.Linear(width, width, bias=False) for _ in range(LAYERS)]
        self.flat = FlatModel(nn.Sequential(*layers))
        config = AdamW(sharded=sharded)
        reducers = partial(make_reducer, comm=comm, device=torch.device("cpu"), stall_check_s=60.0)
        context = ExchangeContext(self.flat, comm, reducers, config)
        self.exchange = Dense(dense_backend="mpi").build(context)
        self.optimiser = config.build(self.flat, self.exchange.shard)
        self.inputs = torch.randn(SAMPLES, width)

    def step(self) -> float:
        """Seconds."""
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
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    # Freed memory goes back to the system, so that the process's size tells what is in use.
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 20)
    comm = mpi.start()
    torch.set_num_threads(1)
    found: dict[str, dict[str, float]] = {kind: {} for kind in KINDS}
    for kind, sharded in KINDS.items():
        before = memory("VmRSS")
        training = Training(comm, args.width, sharded)
        training.step()
        gc.collect()
        between = memory("VmRSS") - before
        forget_peak()
        training.step()
        size = training.flat.n_params
        found[kind] |= {
            "bytes_between_steps": between / size,
            "bytes_at_most": (memory("VmHWM") - before) / size,
        }
        training.exchange.close()
        del training
        gc.collect()
    # And now as in any run: glibc keeps what is freed and asked for again at every step.
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 25)
    libc.mallopt(M_TRIM_THRESHOLD, 1 << 26)
    both = {kind: Training(comm, args.width, sharded) for kind, sharded in KINDS.items()}
    times: dict[str, list[float]] = {kind: [] for kind in KINDS}
    for number in range(args.steps + 1):
        for kind, training in both.items():
            comm.barrier()
            slowest = np.array([training.step()])
            comm.allreduce(slowest, "max")
            if number:
                times[kind].append(float(slowest[0]))
    ratio = statistics.median(b / a for a, b in zip(*times.values(), strict=True))
    for kind in KINDS:
        found[kind]["step_s"] = statistics.median(times[kind])
    if comm.rank == 0:
        record = {
            "machine": describe_machine(),
            "ranks": comm.size,
            "parameters": size,
            "found": found,
            "steps_s": times,
            "sharded_over_whole": ratio,
        }
        for kind, values in found.items():
            print(f"{kind:8}", "  ".join(f"{name} {value:.2f}" for name, value in values.items()))
        print(f"sharded over whole, median of pairs of steps: {ratio:.3f}")
        if args.out:
            args.out.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
