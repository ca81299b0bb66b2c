"""Formulas for statistical efficiency, goodput and the best batch size, shared by the policies.

    efficiency(B) = 1 / (1 + (B - 1) / B_S)        progress per sample, relative to batch size 1
    goodput(B)    = B / t(B) * efficiency(B)       useful samples per second
    B*            = sqrt(B_half * (B_S - 1))       maximizes the goodput for t(B) = a + b B,
                                                   where B_half = a / b
    goodput(c B*) / goodput(B*) >= 4 c / (1 + c)²  missing B* by a factor of 2 costs at most 11 %

B_S = 1 + s2/mu2 is the gradient diversity bound of `hpctrain.noise.noise_scale_estimate`.
efficiency(B) is AdaScale's gain divided by its scale, and Pollux's statistical efficiency, both
relative to batch size 1.

Source: Qiao et al. 2021, "Pollux", OSDI (goodput); McCandlish et al. 2018, arXiv 1812.06162 (their
simple noise scale is B_S - 1); Yin et al. 2018, arXiv 1706.05699 (B <= delta B_S + 1). The closed
form of B* is the argmax of Pollux's goodput for a linear step time.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from hpctrain.batch.policy import DecisionFacts, StepTimes
from hpctrain.noise.noise_formatting import sample_efficiency
from hpctrain.noise.noise_scale_estimate import NoiseEstimate

if TYPE_CHECKING:
    from hpctrain.batch.config import AdaptiveTable


Bounds = dict[str, float]
"""Limits on the batch size, by name."""


def compute_goodput(batch: float, b_s: float, times: StepTimes) -> float:
    """Return the goodput: samples per second times statistical efficiency. Pure."""
    step_s = times.fixed_s + times.per_sample_s * batch
    return batch / step_s * sample_efficiency(b_s, batch)


def optimal_batch_size(b_s: float, times: StepTimes) -> float:
    """Return B*, the batch size with the most training progress per second (goodput).

    Pure.
    """
    return math.sqrt(times.b_half * max(b_s - 1.0, 0.0))


def relative_goodput_gain(target: int, batch: int, b_s: float, times: StepTimes) -> float:
    """Return the relative gain in training progress per second from changing the batch size.

    It compares the goodput at the batch size `target` with that at `batch`. Pure.
    """
    return compute_goodput(target, b_s, times) / compute_goodput(batch, b_s, times) - 1.0


def max_efficient_batch_size(b_s: float, floor: float) -> float:
    """Return the largest batch size that still makes enough training progress per sample.

    That progress relative to batch size 1, the statistical efficiency, must be at least `floor`.

    Pure.
    """
    return (1.0 / floor - 1.0) * b_s + 1.0


def calibrate_gradient_noise_scale(b_s: float, factor: float) -> float:
    """Multiply a measured gradient noise scale by a calibration factor. Pure.

    Both `b_s` and the result are values of B_S, which is the noise scale plus 1.
    """
    return 1.0 + factor * max(b_s - 1.0, 0.0)


def candidate_batch_sizes(config: AdaptiveTable) -> list[int]:
    """Return the initial batch size times powers of two, within the bounds, ascending.

    Sizes below the initial one are included only if they divide it exactly. Pure.
    """
    sizes = [config.batch_global]
    while sizes[0] % 2 == 0 and sizes[0] // 2 >= config.smallest:
        sizes.insert(0, sizes[0] // 2)
    while sizes[-1] * 2 <= config.batch_max:
        sizes.append(sizes[-1] * 2)
    return sizes


def find_violated_batch_bound(best: float, above: Bounds, below: Bounds) -> str | None:
    """Return the name of the tightest batch size limit that the size `best` violates, or None.

    `above` and `below` hold the upper and the lower limits by name.

    Pure.
    """
    name = min(above, key=lambda key: above[key])
    if best > above[name]:
        return name
    name = max(below, key=lambda key: below[key])
    return name if best < below[name] else None


def gradient_noise_log_fields(noise: NoiseEstimate | None) -> DecisionFacts:
    """Return the gradient noise estimate as fields to log with a batch size decision.

    They are written to batch_plan.jsonl; unknown values are None.

    Pure.
    """
    if noise is None:
        return {}
    return {
        "s2": noise.s2,
        "mu2": noise.mu2,
        "b_s": noise.b_s if noise.resolved else None,
        "low": noise.low,
        "high": noise.high if math.isfinite(noise.high) else None,
        "resolved": noise.resolved,
    }


def format_percent(share: float) -> str:
    """Format a fraction as a whole percentage, such as "5 %". Pure."""
    return f"{100.0 * share:.0f} %"


def format_noise_interval(noise: NoiseEstimate) -> str:
    """Format the gradient noise estimate B_S and its confidence interval for a log message.

    If the estimate is too uncertain (not resolved), only its lower bound is shown. Pure.
    """
    if not noise.resolved:
        return f"B_S is at least {noise.low:.0f}"
    return f"B_S {noise.b_s:.0f} [{noise.low:.0f}-{noise.high:.0f}]"


def step_time_log_fields(b_s: float, times: StepTimes) -> DecisionFacts:
    """Return the fitted step time and the optimal batch size as fields to log with a decision.

    They are written to batch_plan.jsonl.

    Pure.
    """
    return {
        "fixed_s": times.fixed_s,
        "per_sample_s": times.per_sample_s,
        "b_half": times.b_half,
        "b_star": optimal_batch_size(b_s, times),
    }


def select_batch_size(
    batch: int,
    b_s: tuple[float, float, float],
    times: StepTimes,
    sizes: Sequence[int],
    *,
    floor: float,
    min_gain: float,
) -> tuple[int, float, str]:
    """Select the batch size with the most training progress per second (goodput).

    The current size is kept unless the gain is significant.

    Pure.

    Args:
        batch: Current global batch size.
        b_s: The (low, point, high) estimates of B_S.
        times: The step time model.
        sizes: Allowed batch sizes, ascending.
        floor: Minimum statistical efficiency.
        min_gain: Relative goodput gain that a change must exceed.

    Returns:
        The selected batch size, its relative goodput gain, and the reason as text.
    """
    low, point, high = b_s
    smaller = [size for size in sizes if size < batch]
    if smaller and batch > max_efficient_batch_size(high, floor):
        share = format_percent(sample_efficiency(point, batch))
        reason = f"efficiency is {share} at {batch}, less than {format_percent(floor)}"
        return smaller[-1], relative_goodput_gain(smaller[-1], batch, point, times), reason
    limit = max(max_efficient_batch_size(point, floor), batch)
    # One decision can at most halve or quadruple the batch size.
    nearby = [size for size in sizes if batch / 2 <= size <= 4 * batch and size <= limit]
    target = max(nearby, key=lambda size: compute_goodput(size, point, times), default=batch)
    if target == batch:
        return batch, 0.0, "no nearby batch size is better"
    # A change must pay off even at the unfavorable end of the confidence interval.
    if target > batch:
        candidates = [size for size in sizes if batch < size <= target]
        unfavorable = low
    else:
        candidates = [target]
        unfavorable = high
    gains = {size: relative_goodput_gain(size, batch, unfavorable, times) for size in candidates}
    worthwhile = [size for size in candidates if gains[size] > min_gain]
    if worthwhile:
        best = worthwhile[-1]
        return best, gains[best], f"gain {format_percent(gains[best])}"
    best = max(candidates, key=lambda size: gains[size])
    reason = f"gain {format_percent(gains[best])} of {best} is below {format_percent(min_gain)}"
    return batch, gains[best], reason
