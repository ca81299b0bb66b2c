"""Data that come slowly to rank 1, or never: `data.kind = "slow_data:name"`."""

from __future__ import annotations

import os

import torch
from torch.utils.data import TensorDataset

from tests.faults.misbehaving import launcher_rank
from tests.support import job_clock


def slowly(pauses: int, pause_s: float) -> TensorDataset:
    """Load the data slowly on rank 1, reading one byte after each pause."""
    source, sink = os.pipe()
    for _ in range(pauses if launcher_rank() == 1 else 0):
        job_clock.timer(pause_s).get()
        os.write(sink, b".")
        os.read(source, 1)
    return TensorDataset(torch.randn(100, 4), torch.arange(100) % 10)


def never() -> TensorDataset:
    """Block forever on rank 1, like a read from a dead file system."""
    if launcher_rank() == 1:
        job_clock.timer().get()
    return slowly(0, 0.0)
