"""Decide when a run has reached its target: a validation loss averaged over a span of samples.

With a constant learning rate the loss fluctuates between evaluations, more so at larger rates, so a
single good evaluation does not count. The span is the same number of samples for all batch sizes.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

Point = Sequence[float]
"""The (step, samples, loss, ...) of one evaluation."""

MIN_EVALUATIONS = 2
"""Minimum number of evaluations in a smoothed loss."""


def smoothed_loss(curve: Sequence[Point], span: float) -> float:
    """Return the mean loss of the evaluations in the last `span` samples; inf if too few."""
    if len(curve) < MIN_EVALUATIONS:
        return float("inf")
    since = curve[-1][1] - span
    recent = [point[2] for point in curve[-MIN_EVALUATIONS:]]
    recent += [point[2] for point in curve[:-MIN_EVALUATIONS] if point[1] > since]
    return statistics.fmean(recent)


def first_at_target(curve: Sequence[Point], span: float, target: float) -> tuple[int, int] | None:
    """Return (steps, samples) of the first evaluation whose smoothed loss meets the target."""
    for stop in range(MIN_EVALUATIONS, len(curve) + 1):
        if smoothed_loss(curve[:stop], span) <= target:
            return int(curve[stop - 1][0]), int(curve[stop - 1][1])
    return None
