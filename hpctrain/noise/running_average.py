"""Average single-step gradient statistics into an estimate of B_S with a confidence interval.

    B_S = 1 + sum_t (w_t s2_t / m_t) / sum_t (w_t mu2_t / m_t)   over a window of the latest steps t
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
"""A window is long enough once the ends of its confidence interval are within this factor."""
MAX_INTERVAL_RATIO = 4.0
"""A confidence interval whose ends differ by a larger factor gives only a lower bound."""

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
        """Add one step's gradient statistics; non-finite ones are skipped and counted.

        Raises:
            ValueError: the step has fewer than two groups.
        """
        s2, mu2 = sums.moments()
        if not (math.isfinite(s2) and math.isfinite(mu2)):
            self.skipped += 1
            return
        if self._n_rows == len(self._rows):
            # The buffer holds two windows, so the rows move only once in `MAX_WINDOW` steps.
            self._rows[:MAX_WINDOW] = self._rows[MAX_WINDOW:]
            self._n_rows = MAX_WINDOW
        weight = sums.samples * (1.0 - 1.0 / sums.groups)  # w_t
        self._rows[self._n_rows] = s2, mu2, weight
        self._n_rows += 1

    def estimate(self) -> NoiseEstimate | None:
        """Return the current estimate of B_S, the gradient noise scale plus 1.

        It has a confidence interval. No state is changed.

        Returns None with fewer than `MIN_MEASURED_STEPS` steps, and while all gradients are zero.
        """
        s2_n, mu2_n, weight_n = self._recent_measurements().T
        n = len(s2_n)
        if n < MIN_MEASURED_STEPS:
            return None

        mean_square_n, next_mean_square = trailing_mean_sq_grad_norms(s2_n + mu2_n)  # m_t
        # If all preceding gradients were zero, a step cannot be normalized and gets weight 0.
        usable_n = mean_square_n > 0.0
        if not usable_n[-MIN_WINDOW:].any():
            return None
        scale_n = np.divide(1.0, mean_square_n, out=np.zeros(n), where=usable_n)

        starts = averaging_window_starts(n)
        ratio = confidence_interval.windowed_ratio_confidence(
            weight_n=weight_n * usable_n,
            top_n=s2_n * scale_n,
            bottom_n=mu2_n * scale_n,
            starts=starts,
        )
        lengths = n - starts
        return noise_scale_from_best_window(ratio, lengths, next_mean_square)

    def state(self) -> State:
        """Return the recent steps' gradient noise measurements to save in a checkpoint.

        Each row is (gradient variance s2, squared mean gradient mu2, weight), oldest first.
        """
        rows = torch.from_numpy(self._recent_measurements().copy())
        return State({"steps": Placed(rows)}, {"skipped": self.skipped})

    def load_state(self, state: State) -> None:
        """Restore the recent steps' gradient noise measurements from a checkpoint."""
        rows = state.tensors["steps"].tensor.numpy()
        self._n_rows = len(rows)
        self._rows[: self._n_rows] = rows
        self.skipped = int(state.counters["skipped"] or 0)

    def _recent_measurements(self) -> FloatArray:
        first = max(self._n_rows - MAX_WINDOW, 0)
        return self._rows[first : self._n_rows]


def trailing_mean_sq_grad_norms(square_n: FloatArray) -> tuple[FloatArray, float]:
    """Return each step's mean squared per-sample gradient norm over the 16 steps before it.

    This is m_t, the mean of s2 + mu2. Dividing by it keeps early, large gradients from outweighing
    later ones in the noise estimate.

    The second result is the normalizer of the next step. Pure.

    Args:
        square_n: (n,) s2 + mu2 at each step, n > 1.
    """
    width = min(_MEAN_SQUARE_STEPS, len(square_n))
    moving_means = np.convolve(square_n, np.full(width, 1.0 / width), "valid")
    # The first `width` steps lack a full history, so each of them uses the mean of the other
    # `width - 1` steps.
    first_sum = width * moving_means[0]
    leave_one_out_means = (first_sum - square_n[:width]) / (width - 1)
    mean_square_n = np.concatenate([leave_one_out_means, moving_means[:-1]])
    return mean_square_n, float(moving_means[-1])


def averaging_window_starts(n: int) -> IndexArray:
    """Return the first step of each trailing window over which gradient noise may be averaged.

    The windows double in length, shortest first, and the last covers all n measured steps.

    Pure.
    """
    lengths = []
    length = MIN_WINDOW
    while length < n:
        lengths.append(length)
        length *= 2
    return n - np.array([*lengths, n])


def noise_scale_from_best_window(
    ratio: RatioConfidenceIntervals, lengths: IndexArray, unit: float
) -> NoiseEstimate:
    """Estimate the gradient noise scale from the best of several windows of recent steps.

    The best is the shortest window with a narrow confidence interval, or else the most precise one.
    The result is given as B_S, the noise scale plus 1.

    Pure.

    Args:
        ratio: The ratio s2 / mu2 in each window, shortest first.
        lengths: (windows,) the number of steps in each window.
        unit: The normalizer that converts the averages in `ratio` back to squared gradients.
    """
    # A window's average estimates B_S at the window's midpoint. Extrapolate to the latest step, and
    # widen the interval to cover both values.
    drift = np.exp(ratio.log_drift)
    low = 1.0 + ratio.low * np.minimum(drift, 1.0)
    high = 1.0 + ratio.high * np.maximum(drift, 1.0)
    mu2 = ratio.denominator / drift
    s2 = np.maximum(ratio.numerator, 0.0)
    with np.errstate(divide="ignore", invalid="ignore"):
        noise_scale = np.where(mu2 > 0.0, s2 / mu2, np.inf)
    b_s = 1.0 + noise_scale

    best = _choose_window(ratio, b_s, low, high)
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


def _choose_window(
    ratio: RatioConfidenceIntervals, b_s: FloatArray, low: FloatArray, high: FloatArray
) -> int:
    """Return the index of the best window, given each one's B_S and its interval. Pure."""
    best = 0
    # The intersection of the intervals of all shorter windows.
    at_least = 0.0
    at_most = np.inf
    for window in range(len(b_s)):
        if ratio.resolved[window]:
            point = b_s[window]
        else:
            point = at_least  # without a point estimate, only its lower bound can disagree
        if not at_least <= point <= at_most or low[window] > at_most:
            break  # B_S has changed within this window, and so within all longer ones
        if high[window] <= TARGET_INTERVAL_RATIO * low[window]:
            return window  # precise enough, and a longer one would lag more
        if ratio.reciprocal_error[window] < ratio.reciprocal_error[best]:
            best = window
        at_least = max(at_least, low[window])
        at_most = min(at_most, high[window])
    return best
