"""Fieller confidence intervals for the ratio of two weighted means over training steps.

The steps are grouped into blocks of about equal weight, because neighboring steps may be
correlated and a block's mean is closer to normal than a single step. The interval contains all r
with

    |N - r D| <= t * sd(N - r D),   t = the 95 % quantile of Student's t

    N, D    weighted means of the numerator and of the denominator
    sd      from the scatter of the block means, including the covariance of N and D

If D differs significantly from zero this is a 90 % interval. Otherwise it has no upper end, and its
lower end is a one-sided 95 % bound.

Source: Fieller 1954, "Some problems in interval estimation", J. R. Stat. Soc. B 16. Difference: the
ratio cannot be negative, so a negative D is treated as zero, which lowers the bound.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

FloatArray = NDArray[np.float64]
IndexArray = NDArray[np.int64]

N_BLOCKS = 16
"""Number of blocks per window of steps; even, so that the two halves can be compared."""

_T_95 = [6.314, 2.920, 2.353, 2.132, 2.015, 1.943, 1.895, 1.860, 1.833, 1.812, 1.796, 1.782]
_T_95 += [1.771, 1.761, 1.753]
_DEGREES_OF_FREEDOM = list(range(1, len(_T_95) + 1))
"""Degrees of freedom at which `_T_95` tabulates the 95 % quantile of Student's t."""


@dataclass(frozen=True)
class RatioConfidenceIntervals:
    """Ratios of two weighted means with their confidence intervals, one per window of steps.

    They are used to estimate the gradient noise scale. Each field has shape (windows,).
    """

    numerator: FloatArray
    """Weighted mean N of the numerator."""
    denominator: FloatArray
    """Weighted mean D of the denominator."""
    low: FloatArray
    """Lower end of the confidence interval, at least 0."""
    high: FloatArray
    """Upper end of the confidence interval; inf if the ratio is not resolved."""
    resolved: NDArray[np.bool_]
    """True if the denominator is significantly above zero."""
    reciprocal_error: FloatArray
    """Half-width of the confidence interval of the reciprocal ratio: t * sd(D) / N."""
    log_drift: FloatArray
    """Change of the natural log of the ratio from the older to the newer half of the window, shrunk
    to 0 if it is within the noise; see `estimate_log_ratio_drift`.
    """


def windowed_ratio_confidence(
    weight_n: FloatArray, top_n: FloatArray, bottom_n: FloatArray, starts: IndexArray
) -> RatioConfidenceIntervals:
    """Compute the ratio of two weighted time series' means, with a confidence interval.

    There is one result for each trailing window of training steps.

    Pure.

    Args:
        weight_n: (n,) weight of each step; non-negative, and not all zero within a window.
        top_n: (n,) the numerator at each step.
        bottom_n: (n,) the denominator at each step.
        starts: (windows,) the first step of each window; all end at the last step.
    """
    edges = equal_weight_block_edges(weight_n, starts)
    weight = _sum_blocks(weight_n, edges)
    top = _sum_blocks(weight_n * top_n, edges)
    bottom = _sum_blocks(weight_n * bottom_n, edges)
    total = weight.sum(1, keepdims=True)
    return fieller_confidence_intervals(weight / total, top / total, bottom / total)


def equal_weight_block_edges(weight_n: FloatArray, starts: IndexArray) -> IndexArray:
    """Cut each window of training steps into blocks of about equal total weight.

    The scatter of the blocks' means gives a confidence interval. Returns the (windows, `N_BLOCKS` +
    1) indices of the block edges.

    A step is never divided, so some blocks are empty if a few steps carry most of the weight.
    Pure.
    """
    cumulative = _prefix_sums(weight_n)
    weight_before = cumulative[starts][:, None]
    window_weight = cumulative[-1] - weight_before
    fractions = np.arange(N_BLOCKS + 1) / N_BLOCKS
    targets = weight_before + window_weight * fractions
    # A step belongs to the block in which the middle of its weight lies.
    midpoints_n = (cumulative[1:] + cumulative[:-1]) / 2
    edges: IndexArray = np.searchsorted(midpoints_n, targets)
    np.maximum(edges, starts[:, None], out=edges)  # zero-weight steps tie with earlier ones
    edges[:, 0] = starts
    edges[:, -1] = len(weight_n)
    return edges


def fieller_confidence_intervals(
    share: FloatArray, top: FloatArray, bottom: FloatArray
) -> RatioConfidenceIntervals:
    """Compute a ratio of two means and its confidence interval by Fieller's method. Pure.

    There is one result for each window of training steps, computed from the means of its blocks of
    steps.

    Args:
        share: (windows, blocks) block weights that sum to 1; 0 for an empty block.
        top: (windows, blocks) each block's weight times its mean of the numerator.
        bottom: (windows, blocks) each block's weight times its mean of the denominator.
    """
    numerator = top.sum(1)  # N
    denominator = bottom.sum(1)  # D
    top_deviation = top - share * numerator[:, None]
    bottom_deviation = bottom - share * denominator[:, None]
    blocks = _count_effective_blocks(share)

    # `np.where` computes both of its cases, so the unused one may divide by zero.
    with np.errstate(divide="ignore", invalid="ignore"):
        # The variances and the covariance of N and D, with Bessel's correction, times t².
        t = np.interp(blocks - 1.0, _DEGREES_OF_FREEDOM, _T_95)
        factor = t**2 * blocks / (blocks - 1.0)
        v_nn = factor * (top_deviation * top_deviation).sum(1)
        v_nd = factor * (top_deviation * bottom_deviation).sum(1)
        v_dd = factor * (bottom_deviation * bottom_deviation).sum(1)
        resolved = (denominator > 0.0) & (denominator * denominator > v_dd)

        # Squared, |N - r D| <= t sd(N - r D) becomes a r² - 2 b r + c <= 0.
        clamped_denominator = np.maximum(denominator, 0.0)
        a = clamped_denominator * clamped_denominator - v_dd
        b = numerator * clamped_denominator - v_nd
        c = numerator * numerator - v_nn
        discriminant = np.maximum(b * b - a * c, 0.0)
        # Its roots are c / q and q / a. In this form, the lower end also holds for a <= 0.
        q = b + np.sqrt(discriminant)
        low = np.where((c > 0.0) & (q > 0.0), c / q, 0.0)
        high = np.where(resolved, np.maximum(q, 0.0) / a, np.inf)

        log_ratio = top / numerator[:, None] - bottom / denominator[:, None]
        drift = estimate_log_ratio_drift(share, log_ratio)
        has_logarithm = resolved & (numerator > 0.0)
        drift = np.nan_to_num(np.where(has_logarithm, drift, 0.0))
        error = np.where(numerator > 0.0, np.sqrt(v_dd) / numerator, np.inf)

    return RatioConfidenceIntervals(
        numerator=numerator,
        denominator=denominator,
        low=low,
        high=high,
        resolved=resolved,
        reciprocal_error=np.nan_to_num(error, nan=np.inf),
        log_drift=drift,
    )


def estimate_log_ratio_drift(share: FloatArray, log_ratio: FloatArray) -> FloatArray:
    """Estimate how much a ratio of means has drifted within each window of training steps.

    The drift is the change of the ratio's logarithm from the older to the newer half of the window.

    The difference x of the two halves' means is shrunk by its noise to x (1 - v / x²), or 0 if v >
    x². v is the variance of the window's mean, from the scatter within the halves. Pure.

    Args:
        share: (windows, blocks) block weights that sum to 1.
        log_ratio: (windows, blocks) each block's weight times its deviation of the log ratio (to
            first order, the relative deviation of the numerator minus that of the denominator).
    """
    half = N_BLOCKS // 2
    share_by_half = share.reshape(-1, 2, half)
    log_ratio_by_half = log_ratio.reshape(-1, 2, half)
    means = log_ratio_by_half.sum(2) / share_by_half.sum(2)
    deviation = log_ratio_by_half - share_by_half * means[:, :, None]

    blocks = _count_effective_blocks(share)
    degrees_of_freedom = np.maximum(blocks - 2.0, 0.0)  # two means were fitted
    variance = (deviation * deviation).sum((1, 2)) * blocks / degrees_of_freedom  # v

    change = means[:, 1] - means[:, 0]  # x
    shrinkage = np.maximum(1.0 - variance / (change * change), 0.0)
    drift: FloatArray = change * shrinkage
    return drift


def _prefix_sums(values_n: FloatArray) -> FloatArray:
    """Return the (n + 1,) sums of the first 0, 1, ..., n values."""
    sums: FloatArray = np.concatenate([[0.0], np.cumsum(values_n)])
    return sums


def _sum_blocks(values_n: FloatArray, edges: IndexArray) -> FloatArray:
    """Return the (windows, blocks) sums of the values between neighboring edges."""
    sums: FloatArray = np.diff(_prefix_sums(values_n)[edges], axis=1)
    return sums


def _count_effective_blocks(share: FloatArray) -> FloatArray:
    """Return each window's effective number of blocks, 1 / sum of the squared block weights."""
    blocks: FloatArray = 1.0 / (share * share).sum(1)
    return blocks
