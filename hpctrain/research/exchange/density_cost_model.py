"""Cost models for density tuning: find the top-k count with the most descent per unit of cost.

    T* = argmax over T of descent(T) / cost(P(T))

descent(T) is the guaranteed decrease of an L-smooth function by a step along the compressed
gradient, in units of ||g||^2 / (2L). I_T are the T largest |g_j|, and P(T) is the payload in bits:

    top         g_j for j in I_T              ||g_I||^2 / ||g||^2              T (index + value)
    sign        mean|g_I| sign(g_j), I_T      ||g_I||_1^2 / (T ||g||^2)        value + T (index + 1)
    stochastic  g_j / p_j with prob. p_j      ||g||^2 / sum_j (g_j^2 / p_j)    T (index + value)

Here p_j = min(1, lambda |g_j|) with sum of p_j = T ("water filling", the optimal probabilities).
All three depend only on the magnitudes and do not change when every element is repeated. So a
strided sample of m of the n magnitudes is enough: T of n corresponds to T m / n of the sample.

Source: Khirirat, Magnusson, Aytekin, Johansson 2021, "A Flexible Framework for
Communication-Efficient Machine Learning" (arXiv 2003.06377), for the three compressors and the bit
and packet costs. Differences: the magnitudes may be a sample, index and value widths are
configurable, and the cost may be seconds. Nothing here communicates. The work is one sort of at
most 65,536 magnitudes.

The rule is greedy: it treats unsent elements as lost, although error feedback keeps them. On w8a,
one element per step converged as fast per step as any other count (docs/figures/density.svg).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Literal, Protocol

import numpy as np
from numpy.typing import NDArray

Compressor = Literal["top", "sign", "stochastic"]
FloatArray = NDArray[np.float64]

MAX_SAMPLES = 1 << 16
"""Maximum number of magnitudes that are sorted; a longer input is subsampled with a stride."""


class MessageCostModel(Protocol):
    """Interface for estimating what it costs to send a compressed gradient of a given size.

    The unit may be bits, packets or seconds. The cost is weighed against the expected loss decrease
    to choose how many elements top-k sends.
    """

    def cost(self, payload_bits: FloatArray) -> FloatArray:
        """Return the cost of sending a message of each given size in bits, such as in seconds.

        The cost is positive for any message of at least one bit.
        """


@dataclass(frozen=True)
class BitsCostModel:
    """Estimates the cost of sending a gradient message as the number of bits on the network.

    The cost is c1 * payload + c0, where c0 is a fixed overhead per message.
    """

    c1: float = 1.0
    c0: float = 0.0

    def cost(self, payload_bits: FloatArray) -> FloatArray:
        return self.c1 * payload_bits + self.c0


@dataclass(frozen=True)
class PacketCostModel:
    """Estimates the cost of sending a gradient message from the number of network packets.

    A partly filled packet counts in full: c1 * ceil(payload / packet_bits) + c0.
    """

    c1: float
    c0: float
    packet_bits: int

    def cost(self, payload_bits: FloatArray) -> FloatArray:
        return self.c1 * np.ceil(payload_bits / self.packet_bits) + self.c0


@dataclass(frozen=True)
class StepTimeCostModel:
    """Estimates a training step's duration in seconds from the size of its gradient message.

    The estimate is compute_s + latency_s + payload * seconds_per_bit.

    Args:
        latency_s: Seconds for an empty message.
        seconds_per_bit: Seconds per bit of this rank's payload, including every time it is sent.
        compute_s: Step time that communication does not overlap.
    """

    latency_s: float
    seconds_per_bit: float
    compute_s: float = 0.0

    def cost(self, payload_bits: FloatArray) -> FloatArray:
        return self.compute_s + self.latency_s + payload_bits * self.seconds_per_bit


def guaranteed_loss_decrease(
    compressor: Compressor, magnitudes: NDArray[Any], counts: FloatArray
) -> FloatArray:
    """Return how much a step along a compressed gradient is guaranteed to lower the loss.

    The result is relative to a step along the uncompressed gradient.

    The unit is ||g||^2 / (2L), so the result is between 0 and 1.

    Args:
        compressor: The compression scheme.
        magnitudes: (m,) |g_j| in decreasing order, not all zero.
        counts: (c,) numbers T of sent elements in (0, m]; a fractional T sends part of an element.
    """
    # The result does not depend on the scale, so the largest magnitude is made 1.
    g = np.asarray(magnitudes, np.float64) / float(magnitudes[0])
    grid = np.arange(len(g) + 1.0)
    squares = np.concatenate(([0.0], np.cumsum(g * g)))
    total = float(squares[-1])
    if compressor == "top":
        captured: FloatArray = np.interp(counts, grid, squares)
        return captured / total
    sums = np.concatenate(([0.0], np.cumsum(g)))
    if compressor == "sign":
        captured = np.interp(counts, grid, sums) ** 2
        return captured / (counts * total)
    # The first s probabilities are 1 once (T - s) g_{s+1} > R_s, the sum of all later magnitudes.
    g = g[: np.count_nonzero(g)]
    rest = np.cumsum(g[::-1])[::-1]
    breakpoints = np.maximum.accumulate(np.arange(len(g)) + rest / g)
    n_certain = np.searchsorted(breakpoints, counts, side="left")
    is_random = n_certain < len(g)
    s = n_certain[is_random]
    noise: FloatArray = squares[n_certain]
    noise[is_random] += rest[s] ** 2 / (counts[is_random] - s)
    return total / noise


def payload_bits(
    compressor: Compressor,
    counts: FloatArray,
    n: int,
    index_bits: int | None = None,
    value_bits: int = 32,
) -> FloatArray:
    """Return the size in bits of a sparse message that holds `counts` of n gradient elements.

    For the stochastic compressor it is the mean size.

    Args:
        compressor: The compression scheme.
        counts: (c,) numbers of sent elements.
        n: Length of the vector.
        index_bits: Bits per index; ceil(log2 n) by default.
        value_bits: Bits per value.
    """
    index = max(n - 1, 0).bit_length() if index_bits is None else index_bits
    if compressor == "sign":
        return value_bits + counts * (index + 1.0)
    return counts * float(index + value_bits)


def best_topk_count(
    magnitudes: NDArray[Any],
    n: int,
    compressor: Compressor,
    cost: MessageCostModel,
    lowest: int = 1,
    highest: int | None = None,
    index_bits: int | None = None,
    value_bits: int = 32,
) -> int:
    """Return the top-k size with the largest loss decrease per communication cost.

    Ties go to the smallest number.

    Args:
        magnitudes: |g_j| in any order: all n, or an evenly spaced sample of m. The result is exact
            for a full vector of up to 65,536; otherwise it is an estimate, poor below about 10 n /
            m.
        n: Length of the vector.
        compressor: The compression scheme.
        cost: The cost model of a message.
        lowest: Minimum result (n, if n is smaller).
        highest: Maximum result; n by default.
        index_bits: Bits per index; ceil(log2 n) by default.
        value_bits: Bits per value.

    Returns:
        The count; `lowest` if all magnitudes are zero, or one is not finite (a skipped step).
    """
    highest = n if highest is None else min(highest, n)
    lowest = min(lowest, highest)
    stride = max(1, math.ceil(len(magnitudes) / MAX_SAMPLES))
    sample = magnitudes[::stride]
    ordered = np.sort(sample)[::-1]
    has_usable_sample = len(ordered) > 0 and 0.0 < ordered[0] < np.inf
    if lowest == highest or not has_usable_sample:
        return lowest

    def argmax_gain(counts: FloatArray) -> int:
        gain = guaranteed_loss_decrease(compressor, ordered, counts * (len(ordered) / n))
        bits = payload_bits(compressor, counts, n, index_bits, value_bits)
        return int(np.argmax(gain / cost.cost(bits)))

    counts = _candidate_k_values(lowest, highest)
    best = argmax_gain(counts)
    if highest - lowest < MAX_SAMPLES:
        return int(counts[best])
    # The candidates were coarse, so search again between the best one's neighbors.
    first = counts[max(best - 1, 0)]
    last = counts[min(best + 1, len(counts) - 1)]
    step = max(1.0, (last - first) // MAX_SAMPLES)
    counts = np.arange(first, last + 1.0, step)
    return int(counts[argmax_gain(counts)])


def _candidate_k_values(lowest: int, highest: int) -> FloatArray:
    """Return the values of k to evaluate when searching for the best top-k size.

    These are all in the range if it is small, else the first 1,024 and then steps of 0.5 %.
    """
    if highest - lowest < MAX_SAMPLES:
        return np.arange(lowest, highest + 1.0)
    first = np.arange(lowest, lowest + 1024.0)
    n_later = int(200 * np.log(highest / first[-1])) + 2  # 1 / 200 = 0.5 %, plus both ends
    later = np.geomspace(first[-1], highest, n_later)
    return np.unique(np.concatenate((first, np.round(later))))
