"""How many samples the next step takes: one file per `kind`, and the learning rate for them.

A policy's config is a frozen table; `build()` gives the running policy, which has a state.
"""

from __future__ import annotations

from hpctrain.batch.config import (
    AdaBatch,
    AdaptiveTable,
    BatchConfig,
    BatchTable,
    Cosine,
    CustomBatch,
    DiveBatch,
    Fixed,
    Goodput,
    NormTest,
    Replay,
)
from hpctrain.batch.policy import BatchPolicy, Decision, Seen, StepTimes

__all__ = [
    "AdaBatch",
    "AdaptiveTable",
    "BatchConfig",
    "BatchPolicy",
    "BatchTable",
    "Cosine",
    "CustomBatch",
    "Decision",
    "DiveBatch",
    "Fixed",
    "Goodput",
    "NormTest",
    "Replay",
    "Seen",
    "StepTimes",
]
