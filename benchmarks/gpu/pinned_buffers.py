"""Checks that a checkpoint's host copy is pinned, and takes no more memory than its size."""

from __future__ import annotations

import resource
from pathlib import Path

import torch

from benchmarks.gpu.bench import GpuBenchmark
from hpctrain.runs.checkpoint.snapshot import CheckpointHostBuffers
from hpctrain.state import Placed, State

SHAPE = (768, 3072)
"""A matrix of GPT-2, whose 9 MiB torch's pinned allocator rounds up to 16 MiB."""
MAX_GROWTH = 1.2


def read_resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def check_host_memory(bench: GpuBenchmark) -> None:
    """Take two snapshots in new buffers, of which the second may reuse the first's addresses."""
    tiny = bench.options.tiny
    count = 2 if tiny else 32
    matrices = {str(n): torch.randn(SHAPE, device=bench.options.device) for n in range(count)}
    state = State({name: Placed(matrix, "replicated") for name, matrix in matrices.items()})
    growths = []
    good = True
    for _ in range(2):
        before = read_resident_bytes()
        snapshot = CheckpointHostBuffers(0, 1).take_snapshot(1, {"model": state})
        growths.append((read_resident_bytes() - before) / snapshot.nbytes)
        pairs = list(zip(snapshot.replicated.values(), matrices.values(), strict=True))
        good &= all(copy.to(matrix.device).equal(matrix) for copy, matrix in pairs)
        good &= tiny or all(copy.is_pinned() for copy, _ in pairs)
        del snapshot, pairs
    growth = max(growths)
    good &= tiny or growth <= MAX_GROWTH
    text = f"{'ok' if good else 'WRONG'}: the host memory grows by {growth:.2f} times the size"
    bench.record_result("", growth, text, good=good)
