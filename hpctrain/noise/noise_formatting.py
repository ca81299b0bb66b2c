"""Format gradient noise estimates and sample efficiency for the progress display."""

from __future__ import annotations

from hpctrain.noise.noise_scale_estimate import NoiseEstimate


def format_compact_number(number: float) -> str:
    """Format a positive number with two or three digits: 9.3, 870, 3.1k, 33k, 1.2M. Pure."""
    # The limits are the values from which a number would be rounded to 10.0 or to 1000.
    for unit in ("", "k", "M", "G"):
        if number < 9.95:
            return f"{number:.1f}{unit}"
        if number < 999.5:
            return f"{number:.0f}{unit}"
        number /= 1000.0
    return f"{number:.3g}T"


def format_noise_estimate(estimate: NoiseEstimate) -> str:
    """Format a gradient noise estimate and its confidence interval for the progress display.

    The result reads `B_S 3.1k [2.2k-4.6k]`, or `B_S at least 4.2k` if only a lower bound is known.

    Pure.
    """
    if not estimate.resolved:
        return f"B_S at least {format_compact_number(estimate.low)}"
    b_s, low, high = map(format_compact_number, (estimate.b_s, estimate.low, estimate.high))
    return f"B_S {b_s} [{low}-{high}]"


def sample_efficiency(b_s: float, batch_global: float) -> float:
    """Return the training progress per sample at this batch size, relative to batch size 1.

        1 / (1 + (B - 1) / B_S)

    Pure.

    Source: Yin et al. 2018, arXiv 1706.05699: a step of B samples gains as much as B single-sample
    steps divided by 1 + (B - 1) / B_S. AdaScale's gain divided by its scale, arXiv 2007.05105, is
    the same.
    """
    return 1.0 / (1.0 + (batch_global - 1.0) / b_s)


def format_sample_efficiency(estimate: NoiseEstimate, batch_global: float) -> str:
    """Format the training progress per sample at this batch size for the progress display.

    The result reads `sample efficiency 86 %`, with "at least" if only a lower bound is known.

    Pure.
    """
    bound = "" if estimate.resolved else "at least "
    b_s = estimate.b_s if estimate.resolved else estimate.low
    return f"sample efficiency {bound}{100.0 * sample_efficiency(b_s, batch_global):.0f} %"
