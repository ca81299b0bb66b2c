"""numba kernels that select and sum sparse parameter changes when replicas synchronize.

`by_chunk.py` and `sparse_messages.py` call these kernels.
"""

from __future__ import annotations

import math

import numpy as np
from numba import float32, float64, int16, int32, int64, njit, uint64, void

from hpctrain.compress.kernel_cache import inlined, kernel
from hpctrain.compress.topk.select_numba import (
    FLOATS,
    INDICES,
    MAGNITUDE_BITS,
    WORD,
    find_above,
    magnitude_bits,
)


@inlined
def _count_above(bits_M, m, limit):  # type: ignore[no-untyped-def]
    """Count the first `m` elements of the int32 array `bits_M` that exceed `limit`."""
    count = int32(0)
    for i in range(uint64(m)):
        count = int32(count + int32(bits_M[i] > int32(limit)))
    return count


@inlined
def _find_cutoff(bits_M, m, k):  # type: ignore[no-untyped-def]
    """Return a limit that separates the k largest of `m` magnitude bits, by bisection.

    Exactly k values exceed the limit, with two exceptions: with ties it equals the k-th largest
    value, and with fewer than k non-zeros it is 0.
    """
    low, high = 0, MAGNITUDE_BITS
    while low < high:
        middle = (low + high) >> 1
        count = _count_above(bits_M, m, middle)
        if count == k:
            return middle
        if count > k:
            low = middle + 1
        else:
            high = middle
    return low


@inlined
def _find_lower_bound(x_L, k, bits_L):  # type: ignore[no-untyped-def]
    """Return a limit that the k largest non-zero magnitudes of a chunk exceed, and few others.

    The chunk is viewed as a matrix of at least 2 k columns. The k largest column maxima are k
    different elements, so the k-th largest element is no smaller. `bits_L` is scratch space.
    """
    width = (2 * k + WORD - 1) // WORD * WORD  # 2 k, rounded up to whole words
    if width > len(x_L):
        return 0
    bits_L[:width] = 0
    for row in range(len(x_L) // width):
        for i in range(uint64(width)):
            bits_L[i] = max(bits_L[i], magnitude_bits(x_L[uint64(row * width) + i]))
    return max(_find_cutoff(bits_L, width, k) - 1, 0)


@njit(fastmath={"reassoc"})
def _sum_of_squares(x_L):  # type: ignore[no-untyped-def]
    """Sum the squares in float64, in any order so that it vectorizes; the sum is only logged."""
    total = 0.0
    for i in range(len(x_L)):
        total += float64(x_L[i]) * float64(x_L[i])
    return total


@kernel(int64(FLOATS, float32, FLOATS, FLOATS, int64, float64, INDICES, FLOATS, float64[::1]))
def add_change_and_select(  # type: ignore[no-untyped-def]
    residual_N, decay, center_N, params_N, chunk, density, indices_K, values_K, unselected_sq_C
):
    """Set residual = decay * residual + (center - params), and select the top of each chunk.

    The entries go to `indices_K` and `values_K`, and the squared norm of each chunk's other
    elements to `unselected_sq_C`. Returns the number of entries.
    """
    n = len(residual_N)
    if not (n == len(center_N) == len(params_N) and len(indices_K) == len(values_K)):
        raise ValueError("residual, center and params, or indices and values, differ in length")
    if chunk < 1 or not 0.0 < density <= 1.0 or len(unselected_sq_C) != (n + chunk - 1) // chunk:
        raise ValueError(
            "the chunk size must be positive, the density must be in (0, 1], and unselected_sq_C "
            "must have one element per chunk"
        )
    found_L = np.empty(min(chunk, n) + 1, np.uint32)
    bits_L = np.empty(min(chunk, n), np.int32)
    count = 0
    for start in range(0, n, chunk):
        stop = min(start + chunk, n)
        first = count
        k = math.ceil(density * (stop - start))
        if count + k > len(indices_K):
            raise ValueError("the output buffers are too short for the selected entries")
        for i in range(uint64(start), uint64(stop)):
            residual_N[i] = residual_N[i] * decay + (center_N[i] - params_N[i])
        x_L = residual_N[start:stop]
        m = find_above(residual_N, start, stop, _find_lower_bound(x_L, k, bits_L), found_L, 0)
        for i in range(m):
            bits_L[i] = magnitude_bits(residual_N[found_L[i]])
        cutoff = _find_cutoff(bits_L, m, k)
        ties = k - _count_above(bits_L, m, cutoff)
        # Every candidate is written, but `kept` advances only past those that stay. This is cheaper
        # than a mispredicted branch, as in `find_above`.
        kept = uint64(0)
        for i in range(m):
            tied = (bits_L[i] == cutoff) & (ties > 0)
            ties -= tied
            found_L[kept] = found_L[i]
            kept += uint64((bits_L[i] > cutoff) | tied)
        # The selected elements are zeroed only while the norm of the others is taken.
        for index in found_L[:kept]:
            indices_K[count] = index
            values_K[count] = residual_N[index]
            residual_N[index] = 0.0
            count += 1
        unselected_sq_C[start // chunk] = _sum_of_squares(x_L)
        for i in range(first, count):
            residual_N[indices_K[i]] = values_K[i]
    return count


@inlined
def _find_message_starts(counts_MB, n_entries, n_values):  # type: ignore[no-untyped-def]
    """Return where each message's entries begin, after checking that the lengths agree."""
    starts_M = np.empty(len(counts_MB), np.int64)
    start = 0
    for m in range(len(counts_MB)):
        starts_M[m] = start
        for count in counts_MB[m]:
            start += count
    if not start == n_entries == n_values:
        raise ValueError("the block counts of the sparse messages do not fit the entries received")
    return starts_M


@kernel(int64(int64[:, ::1], int16[:, ::1], int16[::1]))
def count_senders(counts_MB, entries_EW, senders_E):  # type: ignore[no-untyped-def]
    """Count for each entry how many of the M messages contain its index, into `senders_E`.

    Returns the number of distinct indices. `counts_MB` holds the number of entries for each message
    and block; `research/sync/sparse_messages.py` describes their format.
    """
    starts_M = _find_message_starts(counts_MB, len(entries_EW), len(senders_E))
    # One counter for each 16-bit offset in a block.
    counters = np.empty(1 << 16, np.int16)
    n_distinct = 0
    for block in range(counts_MB.shape[1]):
        counters[:] = 0
        for m in range(len(counts_MB)):
            for i in range(uint64(starts_M[m]), uint64(starts_M[m] + counts_MB[m, block])):
                offset = entries_EW[i, 0] & 0xFFFF
                if counters[offset] == 0:
                    n_distinct += 1
                counters[offset] += 1
        for m in range(len(counts_MB)):
            for i in range(uint64(starts_M[m]), uint64(starts_M[m] + counts_MB[m, block])):
                senders_E[i] = counters[entries_EW[i, 0] & 0xFFFF]
            starts_M[m] += counts_MB[m, block]
    return n_distinct


@kernel(void(int64[:, ::1], int16[:, ::1], FLOATS, FLOATS))
def add_entries(counts_MB, entries_EW, values_E, x_N):  # type: ignore[no-untyped-def]
    """Add values to a vector at the indices of `entries_EW`, one message after the other."""
    starts_M = _find_message_starts(counts_MB, len(entries_EW), len(values_E))
    for block in range(counts_MB.shape[1]):
        for m in range(len(counts_MB)):
            for i in range(uint64(starts_M[m]), uint64(starts_M[m] + counts_MB[m, block])):
                # An entry's int16 offset counts from the middle of its block of 2^16 elements.
                index = uint64((block << 16) + (1 << 15) + entries_EW[i, 0])
                if index >= uint64(len(x_N)):
                    raise ValueError("an index of a sparse message lies outside the vector")
                x_N[index] += values_E[i]
            starts_M[m] += counts_MB[m, block]
