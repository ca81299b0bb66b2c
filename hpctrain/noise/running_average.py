"""Average single-step gradient statistics into an estimate of B_S with a confidence interval.

    B_S = 1 + sum_t w_t s2_t / m_t / sum_t w_t mu2_t / m_t     over a window of the latest steps t
    w_t = B_t (K_t - 1) / K_t
    m_t = mean over the 16 steps before t of s2 + mu2, the mean square of a sample's gradient

This is a ratio of averages, not an average of ratios, because mu2_t is often negative.

m_t      keeps early, large gradients from outweighing later ones. It depends only on earlier steps,
         so both averages stay unbiased. Each of the first 16 steps uses the other 15.
B_t, K_t The variance of mu2_t is proportional to K / ((K - 1) B²) far below B_S and to 1 / B far
         above it. The weight lies between the two inverses.
window   The candidates are the last 16, 32, 64, ..., 4096 steps, and all stored steps. We use the
         shortest whose interval spans at most a factor of `TARGET_INTERVAL_RATIO`, or else the one
         with the smallest error of mu2 / s2. A window whose ratio lies outside a shorter one's
         interval contains outdated steps, so it and all longer ones are excluded.
lag      A window describes its midpoint. The difference between its halves, if it exceeds their
         noise, estimates how far B_S has drifted since. The estimate is shifted by it, and the
         interval is extended to contain both values.
interval Fieller's, 90 %, over 16 blocks of equal weight (`confidence_interval.py`).

If mu2 is not distinguishable from noise, or the interval spans more than a factor of
`MAX_INTERVAL_RATIO`, the estimate is not `resolved` and only gives a one-sided 95 % lower bound.

The steps of an epoch sample without replacement, and we do not correct for that. At parameters that
do not depend on a fixed set of n samples, that set's B_S would be n B_S / (n - 1 + B_S). Trained
parameters do depend on it, and for them the uncorrected value is closer.

Source: for the moments, see `noise_scale_estimate.py`. The choice of the window follows
Goldenshluger and Nemirovski, "On spatially adaptive estimation of nonparametric regression", Math.
Methods Stat. 6, 1997, who intersect the intervals of growing windows. Difference: the longer
window's point estimate must lie within the shorter ones' intervals, which detects drift earlier
than disjoint intervals.

We use windows rather than exponential averages: at equal variance their mean age is the same,
blocks of equal weight have equal length, and steps outside the window have no influence.
"""

from __future__ import annotations

import math

import numpy as np
import torch

from hpctrain.noise import confidence_interval
from hpctrain.noise.confidence_interval import FloatArray, IndexArray, RatioConfidenceIntervals
from hpctrain.noise.noise_scale_estimate import GroupSums, NoiseEstimate
from hpctrain.state import Placed, State

MAX_WINDOW = 4096
"""Number of measured steps that are stored, which is also the longest averaging window."""
MIN_WINDOW = 16
MIN_MEASURED_STEPS = 8
"""Number of measured steps needed before the first noise estimate."""
TARGET_INTERVAL_RATIO = 3.0
MAX_INTERVAL_RATIO = 4.0

_MEAN_SQUARE_STEPS = 16


class NoiseAverage:
    """Estimates the gradient noise scale by averaging noisy single-step measurements.

    The gradient variance s2 and the squared mean gradient mu2 are averaged over an adaptively
    chosen window of recent steps.

    Attributes:
        skipped: Number of steps that were ignored because their statistics were not finite.
    """

    def __init__(self) -> None:
        self._rows = np.zeros((2 * MAX_WINDOW, 3))
        """The (s2, mu2, weight) of each measured step, oldest first."""
        self._n_rows = 0
        self.skipped = 0

    def add(self, sums: GroupSums) -> None:
        """Add one step's gradient statistics; non-finite ones are skipped and counted. Local.

        Raises:
            ValueError: the step has fewer than two groups.
        """
        s2, mu2 = sums.moments()
        if not (math.isfinite(s2) and math.isfinite(mu2)):
            self.skipped += 1
            return
        if self._n_rows == len(self._rows):
            self._rows[:MAX_WINDOW] = self._rows[MAX_WINDOW:]
            self._n_rows = MAX_WINDOW
        weight = sums.samples * (1.0 - 1.0 / sums.groups)
        self._rows[self._n_rows] = s2, mu2, weight
        self._n_rows += 1

    def estimate(self) -> NoiseEstimate | None:
        """Return the current estimate of B_S, the gradient noise scale plus 1. Local.

        It has a confidence interval. No state is changed.

        Returns None with fewer than `MIN_MEASURED_STEPS` steps, and while all gradients are zero.
        """
        s2_n, mu2_n, weight_n = self._recent_measurements().T
        n = len(s2_n)
        if n < MIN_MEASURED_STEPS:
            return None
        square_n, latest = trailing_mean_sq_grad_norms(s2_n + mu2_n)
        nonzero = square_n > 0.0
        if not nonzero[-MIN_WINDOW:].any():
            return None
        scale_n = np.divide(1.0, square_n, out=np.zeros(n), where=nonzero)
        starts = averaging_window_starts(n)
        ratio = confidence_interval.windowed_ratio_confidence(
            weight_n * nonzero, s2_n * scale_n, mu2_n * scale_n, starts
        )
        return noise_scale_from_best_window(ratio, n - starts, latest)

    def state(self) -> State:
        """Return the recent steps' gradient noise measurements to save in a checkpoint. Local.

        Each row is (gradient variance s2, squared mean gradient mu2, weight), oldest first.
        """
        rows = torch.from_numpy(self._recent_measurements().copy())
        return State({"steps": Placed(rows)}, {"skipped": self.skipped})

    def load_state(self, state: State) -> None:
        """Restore the recent steps' gradient noise measurements from a checkpoint. Local."""
        rows = state.tensors["steps"].tensor.numpy()
        self._n_rows = len(rows)
        self._rows[: self._n_rows] = rows
        self.skipped = int(state.counters["skipped"] or 0)

    def _recent_measurements(self) -> FloatArray:
        return self._rows[max(self._n_rows - MAX_WINDOW, 0) : self._n_rows]


def trailing_mean_sq_grad_norms(square_n: FloatArray) -> tuple[FloatArray, float]:
    """Return each step's mean squared per-sample gradient norm over the 16 steps before it.

    This is m_t, the mean of s2 + mu2. Dividing by it keeps early, large gradients from outweighing
    later ones in the noise estimate.

    The second result is the normalizer of the next step. Local, pure.

    Args:
        square_n: (n,) s2 + mu2 at each step, n > 1.
    """
    n = len(square_n)
    first = min(_MEAN_SQUARE_STEPS, n)
    past = np.convolve(square_n, np.full(first, 1.0 / first), "valid")
    others = (first * past[0] - square_n[:first]) / (first - 1)
    return np.concatenate([others, past[:-1]]), float(past[-1])


def averaging_window_starts(n: int) -> IndexArray:
    """Return the first step of each trailing window over which gradient noise may be averaged.

    The windows double in length, shortest first, and the last covers all n measured steps.

    Local, pure.
    """
    lengths = [MIN_WINDOW << k for k in range(n.bit_length()) if MIN_WINDOW << k < n]
    return n - np.array([*lengths, n])


def noise_scale_from_best_window(
    ratio: RatioConfidenceIntervals, lengths: IndexArray, unit: float
) -> NoiseEstimate:
    """Estimate the gradient noise scale from the best of several windows of recent steps.

    The best is the shortest window with a narrow confidence interval, or else the most precise one.
    The result is given as B_S, the noise scale plus 1.

    Local, pure.

    Args:
        ratio: The ratio s2 / mu2 in each window, shortest first.
        lengths: (windows,) the number of steps in each window.
        unit: The normalizer that converts the averages in `ratio` back to squared gradients.
    """
    drift = np.exp(ratio.log_drift)
    low = 1.0 + ratio.low * np.minimum(drift, 1.0)
    high = 1.0 + ratio.high * np.maximum(drift, 1.0)
    mu2 = ratio.denominator / drift
    with np.errstate(divide="ignore", invalid="ignore"):
        b_s = 1.0 + np.where(mu2 > 0.0, np.maximum(ratio.numerator, 0.0) / mu2, np.inf)
    at_least, at_most, best = 0.0, np.inf, 0
    for window in range(len(lengths)):
        point = b_s[window] if ratio.resolved[window] else at_least
        if not at_least <= point <= at_most or low[window] > at_most:
            break
        narrow = high[window] <= TARGET_INTERVAL_RATIO * low[window]
        if narrow or ratio.reciprocal_error[window] < ratio.reciprocal_error[best]:
            best = window
        if narrow:
            break
        at_least, at_most = max(at_least, low[window]), min(at_most, high[window])
    resolved = bool(high[best] <= MAX_INTERVAL_RATIO * low[best])
    return NoiseEstimate(
        b_s=float(b_s[best]),
        low=float(low[best]),
        high=float(high[best]) if resolved else math.inf,
        resolved=resolved,
        s2=unit * float(ratio.numerator[best]),
        mu2=unit * float(mu2[best]),
        steps=int(lengths[best]),
    )
