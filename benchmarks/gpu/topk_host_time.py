"""Measure the host's CPU time in a top-k step on GPUs, without a GPU.

    python -m benchmarks.gpu.topk_host_time [--bucket-mib SIZE]

One process runs hpctrain's exchange as one rank of 4 and of 16 nodes with 4 GPUs each. CPU tensors
stand for the GPU's memory, so the messages have real contents. The process CPU time inside torch's
calls is subtracted, because a GPU would do that work. Launching it costs host time too, which only
a GPU can show; the number of calls is printed for that. MPI is replaced by a copy.

The exchange handles one layer of a GPT with 1.3 billion parameters, in the buckets that the whole
model would have, and the results are scaled to the whole model.
"""

from __future__ import annotations

import argparse
import statistics
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from hpctrain.builders.exchange import build_exchange
from hpctrain.exchange import Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.params.flat import FlatModel
from tests.support.fake_communicator import FakeCommunicator

WIDTH = 2048
PARAMETERS = (50_304 + WIDTH + 24 * 12 * WIDTH) * WIDTH
RANKS_PER_NODE = 4
WARMUP_STEPS = 2
TIMED_STEPS = 5


class TimeOutsideTorch(TorchFunctionMode):
    """Measures the process CPU time that a `with` block spends outside torch's calls."""

    def __enter__(self) -> TimeOutsideTorch:
        super().__enter__()
        self.calls = 0
        self._results: list[Any] = []
        """Kept alive, because freeing CPU memory takes time that freeing GPU memory does not."""
        self.seconds = -time.process_time()
        return self

    def __exit__(self, *error: Any) -> None:
        self.seconds += time.process_time()
        super().__exit__(*error)
        self._results.clear()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        began = time.process_time()
        self.calls += 1
        self._results.append(func(*args, **(kwargs or {})))
        self.seconds -= time.process_time() - began
        return self._results[-1]


def measure_overhead_per_call() -> float:
    """Return the seconds that `TimeOutsideTorch` itself adds for each call."""
    tensor = torch.zeros(1)
    with TimeOutsideTorch() as timer:
        for _ in range(20_000):
            tensor.dim()
    return timer.seconds / timer.calls


def make_idle_nccl(*_: object) -> Any:
    """Return a stand-in for `NcclReducer` whose collectives do nothing."""
    work = SimpleNamespace(wait=lambda: None)
    names = ("start_all_reduce", "start_reduce_scatter", "all_gather")
    group = SimpleNamespace(rank=0, size=RANKS_PER_NODE, **dict.fromkeys(names, lambda _: work))
    return SimpleNamespace(name="nccl", make_group_collectives=lambda *_: group)


def find_bucket_mib(ranks: int) -> float:
    """Return the default bucket size for the whole model; up to 0.3.0 it is a constant."""
    if constant := Topk().bucket_mib:
        return constant
    from hpctrain.exchange.bucket_sizing import BucketSizing

    gradient_P = torch.empty(PARAMETERS, device="meta")
    return BucketSizing(ranks, on_gpu=True).limit_bytes("topk", gradient_P, None) / 2**20


def measure_step(nodes: int, bucket_mib: float | None) -> tuple[float, float]:
    """Return the median host seconds of a step of the whole model, and its calls of torch."""
    comm = FakeCommunicator.for_simulated_cluster(nodes, RANKS_PER_NODE)
    comm.any_thread = False
    flat = FlatModel(nn.ParameterList(torch.zeros(k * WIDTH, WIDTH) for k in (3, 1, 4, 4)))
    config = Topk(gives="gradient", bucket_mib=bucket_mib or find_bucket_mib(comm.size))
    with patch.object(ExchangeContext, "on_host", False):
        exchange = build_exchange(config, ExchangeContext(flat, comm, make_idle_nccl))
    seconds = []
    for _ in range(WARMUP_STEPS + TIMED_STEPS):
        flat.grads_P.normal_()
        # Without an array of the gradient, the exchange applies its results as on a GPU.
        with patch.object(flat.grads_P, "numpy", lambda: None), TimeOutsideTorch() as timer:
            exchange.arm()
            exchange.apply(keep=exchange.finish())
        seconds.append(timer.seconds - timer.calls * measure_overhead_per_call())
    scale = PARAMETERS / flat.n_params
    return scale * statistics.median(seconds[WARMUP_STEPS:]), scale * timer.calls


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--bucket-mib", type=float, help="instead of the default size")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for nodes in (4, 16):
        seconds, calls = measure_step(nodes, args.bucket_mib)
        print(f"{nodes * RANKS_PER_NODE} ranks: {seconds:.3f} s, and {calls:,.0f} calls of torch")


if __name__ == "__main__":
    main()
