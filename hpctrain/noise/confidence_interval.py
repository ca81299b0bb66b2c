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

    Local, pure.

    Args:
        weight_n: (n,) weight of each step; non-negative, and not all zero within a window.
        top_n: (n,) the numerator at each step.
        bottom_n: (n,) the denominator at each step.
        starts: (windows,) the first step of each window; all end at the last step.
    """
    edges = equal_weight_block_edges(weight_n, starts)
    weight, top, bottom = (
        np.diff(np.concatenate([[0.0], np.cumsum(x)])[edges], axis=1)
        for x in (weight_n, weight_n * top_n, weight_n * bottom_n)
    )
    total = weight.sum(1, keepdims=True)
    return fieller_confidence_intervals(weight / total, top / total, bottom / total)


def equal_weight_block_edges(weight_n: FloatArray, starts: IndexArray) -> IndexArray:
    """Cut each window of training steps into blocks of about equal total weight.

    The scatter of the blocks' means gives a confidence interval. Returns the (windows, `N_BLOCKS` +
    1) indices of the block edges.

    A step is never divided, so some blocks are empty if a few steps carry most of the weight.
    Local, pure.
    """
    cumulative = np.concatenate([[0.0], np.cumsum(weight_n)])
    first = cumulative[starts][:, None]
    targets = first + (cumulative[-1] - first) * (np.arange(N_BLOCKS + 1) / N_BLOCKS)
    edges: IndexArray = np.searchsorted((cumulative[1:] + cumulative[:-1]) / 2, targets)
    np.maximum(edges, starts[:, None], out=edges)  # zero-weight steps tie with earlier ones
    edges[:, 0], edges[:, -1] = starts, len(weight_n)
    return edges


def fieller_confidence_intervals(
    share: FloatArray, top: FloatArray, bottom: FloatArray
) -> RatioConfidenceIntervals:
    """Compute a ratio of two means and its confidence interval by Fieller's method. Local, pure.

    There is one result for each window of training steps, computed from the means of its blocks of
    steps.

    Args:
        share: (windows, blocks) block weights that sum to 1; 0 for an empty block.
        top: (windows, blocks) each block's weight times its mean of the numerator.
        bottom: (windows, blocks) each block's weight times its mean of the denominator.
    """
    n, d = top.sum(1), bottom.sum(1)
    off_n, off_d = top - share * n[:, None], bottom - share * d[:, None]
    blocks = 1.0 / (share * share).sum(1)
    with np.errstate(divide="ignore", invalid="ignore"):
        t2 = np.interp(blocks - 1.0, _DEGREES_OF_FREEDOM, _T_95) ** 2 * blocks / (blocks - 1.0)
        v_nn, v_nd, v_dd = (
            t2 * (x * y).sum(1) for x, y in ((off_n, off_n), (off_n, off_d), (off_d, off_d))
        )
        resolved = (d > 0.0) & (d * d > v_dd)
        floor = np.maximum(d, 0.0)
        a, b, c = floor * floor - v_dd, n * floor - v_nd, n * n - v_nn
        far = b + np.sqrt(np.maximum(b * b - a * c, 0.0))
        low = np.where((c > 0.0) & (far > 0.0), c / far, 0.0)
        high = np.where(resolved, np.maximum(far, 0.0) / a, np.inf)
        drift = estimate_log_ratio_drift(share, top / n[:, None] - bottom / d[:, None])
        drift = np.nan_to_num(np.where(resolved & (n > 0.0), drift, 0.0))
        error = np.where(n > 0.0, np.sqrt(v_dd) / n, np.inf)
    return RatioConfidenceIntervals(
        n, d, low, high, resolved, np.nan_to_num(error, nan=np.inf), drift
    )


def estimate_log_ratio_drift(share: FloatArray, log_ratio: FloatArray) -> FloatArray:
    """Estimate how much a ratio of means has drifted within each window of training steps.

    The drift is the change of the ratio's logarithm from the older to the newer half of the window.

    The difference x of the two halves' means is shrunk by its noise to x (1 - v / x²), or 0 if v >
    x². v is the variance of the window's mean, from the scatter within the halves. Local, pure.

    Args:
        share: (windows, blocks) block weights that sum to 1.
        log_ratio: (windows, blocks) each block's weight times its deviation of the log ratio (to
            first order, the relative deviation of the numerator minus that of the denominator).
    """
    half = N_BLOCKS // 2
    halves = share.reshape(-1, 2, half), log_ratio.reshape(-1, 2, half)
    means = halves[1].sum(2) / halves[0].sum(2)
    off = halves[1] - halves[0] * means[:, :, None]
    blocks = 1.0 / (share * share).sum(1)
    v = (off * off).sum((1, 2)) * blocks / np.maximum(blocks - 2.0, 0.0)
    x = means[:, 1] - means[:, 0]
    shrunk: FloatArray = x * np.maximum(1.0 - v / (x * x), 0.0)
    return shrunk
