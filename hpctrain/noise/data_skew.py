"""Detect non-IID data by comparing the gradient noise between ranks with that within ranks.

If W ranks each process several micro-batches, one step gives two unbiased estimates of s2:

    between = (sum_r b_r |g_r|² - B |gbar|²) / (W - 1)
    within  = (sum_ra b_ra |g_ra|² - sum_r b_r |g_r|²) / (sum_r K_r - W)

g_ra is the mean gradient of micro-batch a on rank r, g_r that of the rank and gbar that of the
step. b_ra, b_r and B are their sample counts, and K_r is the number of micro-batches on rank r.
Both estimate s2 if all ranks sample from the same distribution. Otherwise (sorted shards) ranks
differ more from each other than their micro-batches do. Then `between` is too large, and so is a
B_S estimated from per-rank gradients.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from hpctrain.noise.confidence_interval import FloatArray, windowed_ratio_confidence
from hpctrain.noise.running_average import MIN_MEASURED_STEPS, trailing_mean_sq_grad_norms

SKEW_THRESHOLD = 1.5
"""Largest ratio of between-rank to within-rank noise that does not trigger a warning."""


@dataclass(frozen=True)
class DataSkew:
    """The ratio of between-rank to within-rank gradient noise, which reveals non-IID data."""

    ratio: float
    """Ratio of the two noise averages; 1 if all ranks have the same data distribution."""
    low: float
    """One-sided 95 % lower confidence bound of the ratio."""
    skewed: bool
    """True if even the lower confidence bound exceeds `SKEW_THRESHOLD`."""


def within_rank_grad_variance(
    micro_weighted_sq: float, rank_weighted_sq: float, micro_batches: float, ranks: float
) -> float:
    """Estimate the per-sample gradient variance from one step's micro-batches within ranks.

    This is `within` in the module docstring. Pure.

    Args:
        micro_weighted_sq: sum_ra b_ra |g_ra|².
        rank_weighted_sq: sum_r b_r |g_r|².
        micro_batches: sum_r K_r, the number of micro-batches over all ranks.
        ranks: W, the number of ranks with at least one sample.

    Raises:
        ValueError: no rank has two micro-batches.
    """
    if micro_batches <= ranks:
        raise ValueError(
            "estimating the gradient noise inside ranks needs a rank with two micro-batches; "
            f"got {micro_batches:g} on {ranks:g} rank(s)"
        )
    return (micro_weighted_sq - rank_weighted_sq) / (micro_batches - ranks)


def estimate_rank_data_skew(between_n: FloatArray, within_n: FloatArray) -> DataSkew | None:
    """Estimate how much the ranks' data distributions differ, from their gradient noise.

    The result is the ratio of between-rank to within-rank gradient variance over several steps,
    with a lower confidence bound. It is 1 for IID data.

    The steps are normalized and averaged as for B_S. Pure.

    Args:
        between_n: (n,) the between-rank variance at each step, oldest first.
        within_n: (n,) the within-rank variance at each step.

    Returns:
        None with fewer than `MIN_MEASURED_STEPS` steps, or if there is no noise within ranks.
    """
    n = len(within_n)
    if n < MIN_MEASURED_STEPS:
        return None
    square_n, _ = trailing_mean_sq_grad_norms(within_n)
    nonzero = square_n > 0.0
    if not nonzero.any():
        return None
    scale_n = np.divide(1.0, square_n, out=np.zeros(n), where=nonzero)
    weight_n = nonzero.astype(float)
    start = np.array([0])  # a single window, which covers all steps
    ratio = windowed_ratio_confidence(weight_n, between_n * scale_n, within_n * scale_n, start)
    low = float(ratio.low[0])
    return DataSkew(float(ratio.numerator[0] / ratio.denominator[0]), low, low > SKEW_THRESHOLD)
