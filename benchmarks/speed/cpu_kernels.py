"""Times the CPU kernels against an in-place `r += g`, and what loading them adds to a start.

One core works on 25.6 million heavy-tailed float32 values. Every operation includes the addition to
the residual. They take turns; ratios are taken within each round, and reported as their geometric
mean with a 95 % interval. Then new processes load each kernel, first with an empty cache.

    python -m benchmarks.speed.cpu_kernels [--rounds 9] [--out FILE.json]
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, ratio_interval, write_results
from hpctrain.compress import numba_fallback
from hpctrain.compress.int4.codec import Feedback
from hpctrain.compress.int4.fused import NumbaInt4Codec
from hpctrain.compress.int4.slices import Slices
from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.host.compile_caches import CACHE_DIR_ENV
from hpctrain.research.sync.by_chunk import add_change_and_select_by_chunk

N = 25_600_000
RECORD = Path(__file__).parents[1] / "results" / "cpu_kernels.json"
BASELINE = "r += g"
LOAD = """
import importlib, sys, time, torch
began = time.perf_counter()
getattr(importlib.import_module(sys.argv[1]), sys.argv[2]).load()
print(time.perf_counter() - began)
"""


def make_operations(gradient_N: Tensor, residual_N: Tensor) -> dict[str, Callable[[], object]]:
    """Return the timed operations by name."""
    codec, out_N = NumbaInt4Codec(), torch.zeros(N)
    message = torch.empty(1, codec.message_bytes(N), dtype=torch.uint8)
    whole = Slices.of_equal_length(N, 1)
    feedback = ErrorFeedback(PreTopkUpdateRule(), gradient_N, [], out_N)
    selector = TopkSelector(N, kernel="numba")

    def write_and_read_int4() -> None:
        summands = Feedback(residual_N, gradient_N, 1.0)
        codec.encode(residual_N, whole, [0], message[:0], message, summands)
        codec.decode(message, whole, out_N, adds=True)

    def select_topk() -> None:
        feedback.begin_step(1.0, track_norm=False)
        acc_N, terms, _ = feedback.accumulator()
        assert terms is not None
        selector.select_topk(acc_N.numpy(), N // 100, terms=terms.as_arrays())

    def select_by_chunk() -> None:
        vectors = gradient_N.numpy(), out_N.numpy()
        add_change_and_select_by_chunk(residual_N.numpy(), 0.95, *vectors, 4096, 1 / 64, "numba")

    return {
        BASELINE: lambda: residual_N.add_(gradient_N),
        "4 bits, written and read": write_and_read_int4,
        "top-k 1 %": select_topk,
        "top-k of each chunk, as in gpt-sparse.toml": select_by_chunk,
    }


def time_operations(rounds: int) -> dict[str, Any]:
    """Return each operation's nanoseconds per element, and its ratio to the baseline."""
    torch.manual_seed(0)
    gradient_N, residual_N = torch.randn(N) * torch.randn(N).exp(), torch.empty(N)
    start_N, operations = gradient_N.flip(0), make_operations(gradient_N, residual_N)
    seconds: dict[str, list[float]] = {name: [] for name in operations}
    for _ in range(rounds + 1):
        for name, operation in operations.items():
            residual_N.copy_(start_N)
            began = time.perf_counter()
            operation()
            seconds[name].append(time.perf_counter() - began)
    return {
        name: {
            "ns_per_element": statistics.median(times[1:]) / N * 1e9,
            "ratio": ratio_interval((np.array(times) / seconds[BASELINE])[1:].tolist()),
        }
        for name, times in seconds.items()
    }


def time_loading(operation: numba_fallback.NumbaKernelSpec) -> dict[str, float]:
    """Return the seconds that importing numba and a main kernel adds to a process with torch."""
    with tempfile.TemporaryDirectory() as caches:
        command = [sys.executable, "-c", LOAD, operation.module, operation.main_kernel]
        environment = {CACHE_DIR_ENV: caches, "TMPDIR": caches}
        first, *later = (
            float(subprocess.check_output(command, env=os.environ | environment)) for _ in range(4)
        )
    return {"first_start_s": first, "later_start_s": statistics.median(later)}


def main() -> None:
    """Run the benchmark, and print and store its results."""
    parser = make_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()
    torch.set_num_threads(1)
    results = time_operations(args.rounds)
    for kernel in (numba_fallback.INT4, numba_fallback.TOPK):
        results[f"loading {kernel.name}"] = time_loading(kernel)
    for name, figures in results.items():
        print(name, figures)
    write_results(args.out or RECORD, results | {"machine": describe_machine()})


if __name__ == "__main__":
    main()
