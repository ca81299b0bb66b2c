"""numba kernels of top-k selection (`topk/select.py`, `topk/by_chunk.py`) and of sparse rounds.

A cache-sized part of a vector is accumulated and then searched at once, so the vector passes
through memory only once. Magnitudes are compared as integers: the bits of non-negative floats sort
like their values, with inf and NaN last. numba checks dtypes and contiguity against the signatures,
but no array bounds, so each kernel checks its lengths.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from llvmlite import ir
from numba import float32, float64, int16, int32, int64, njit, types, uint32, uint64, void
from numba.extending import intrinsic

from hpctrain.compress.kernel_cache import inlined, kernel

_MAGNITUDE_BITS = 0x7FFFFFFF
_WORD = 64
"""Elements that are compared at once, giving one bit each."""
_TILE = 512
"""Elements that are accumulated before they are searched."""
_FLOATS, _INDICES = float32[::1], uint32[::1]
_intrinsic: Any = intrinsic  # its annotations count the typing context among the arguments


@_intrinsic
def _fma(_context, a, b, c):  # type: ignore[no-untyped-def]
    """Return a * b + c in float32, rounded once."""
    return float32(float32, float32, float32), lambda _, builder, __, args: builder.fma(*args)


@_intrinsic
def _trailing_zeros(_context, mask):  # type: ignore[no-untyped-def]
    """Return the position of the lowest set bit of a uint64, or 64 if there is none."""
    return int64(uint64), lambda _, builder, __, args: builder.cttz(args[0], ir.IntType(1)(0))


@_intrinsic
def _mask_above(_context, x_N, start, limit):  # type: ignore[no-untyped-def]
    """Return a uint64 whose bit i is set if the magnitude bits of x_N[start + i] exceed `limit`.

    LLVM does not derive this vector comparison from a loop, but compiles it for any processor.
    """

    def generate(context, builder, signature, args):  # type: ignore[no-untyped-def]
        vector = ir.VectorType(ir.IntType(32), _WORD)
        data = context.make_array(signature.args[0])(context, builder, args[0]).data
        address = builder.bitcast(builder.gep(data, [args[1]]), vector.as_pointer())
        magnitudes = builder.and_(builder.load(address, align=1), vector([_MAGNITUDE_BITS] * _WORD))
        first = builder.insert_element(vector(None), args[2], ir.IntType(32)(0))
        limits = builder.shuffle_vector(first, first, vector(None))
        return builder.bitcast(builder.icmp_signed(">", magnitudes, limits), ir.IntType(_WORD))

    return uint64(_FLOATS, int64, int32), generate


@inlined
def _magnitude_bits(value):  # type: ignore[no-untyped-def]
    """Return the bits of a float32's magnitude as an int32."""
    return int32(np.float32(value).view(np.int32) & _MAGNITUDE_BITS)


@inlined
def _find_above(x_N, start, stop, limit, indices, count):  # type: ignore[no-untyped-def]
    """Append the indices in [start, stop) whose magnitude bits exceed `limit`; return the count.

    `indices` holds `count` entries, and has room for stop - start + 1 more.
    """
    end, tail = uint64(count), stop - (stop - start) % _WORD
    for first in range(start, tail, _WORD):
        mask = _mask_above(x_N, first, limit)
        # Write three indices, but advance only on a hit: cheaper than a mispredicted branch.
        for _ in range(3):
            indices[end] = first + _trailing_zeros(mask)
            end += uint64(mask != 0)
            mask &= mask - uint64(1)
        while mask:
            indices[end] = first + _trailing_zeros(mask)
            end += uint64(1)
            mask &= mask - uint64(1)
    for i in range(tail, stop):
        indices[end] = i
        end += uint64(_magnitude_bits(x_N[i]) > limit)
    return int64(end)


@kernel(int64(_FLOATS, float32, int64[::1]))
def _scan_above_threshold(block_B, threshold, indices):  # type: ignore[no-untyped-def]
    """Write the indices of magnitudes above `threshold` to `indices`; return their count."""
    if len(block_B) >= len(indices):
        raise ValueError("the block is longer than the scan's buffers")
    return _find_above(block_B, 0, len(block_B), _magnitude_bits(threshold), indices, 0)


class NumbaThresholdScan:
    """Finds the elements above a threshold with numba, in blocks of at most `block`. Local."""

    def __init__(self, block: int) -> None:
        self._indices = np.empty(block + 1, np.int64)

    def __call__(self, block_B: np.ndarray, threshold: float) -> np.ndarray:
        return self._indices[: _scan_above_threshold(block_B, np.float32(threshold), self._indices)]


@kernel(types.UniTuple(int64, 2)(*[_FLOATS] * 3, float32, float32, int64, int64, _INDICES, _FLOATS))
def _add_and_scan(x_N, base_N, step_N, factor, threshold, start, stop, indices, values):  # type: ignore[no-untyped-def]
    """Run `add_and_find_above` until `indices` and `values` are full.

    Returns the number of entries written, and the index of the first element not yet processed.
    """
    if not 0 <= start <= stop <= len(x_N) == len(base_N) == len(step_N):
        raise ValueError("the vectors differ in length, or do not contain the range")
    if not _TILE < len(indices) == len(values):
        raise ValueError("the buffers for the entries are too short")
    limit, count = _magnitude_bits(threshold), 0
    while start < stop and count + _TILE < len(indices):
        end = min(start + _TILE, stop)
        for i in range(uint64(start), uint64(end)):
            x_N[i] = _fma(step_N[i], factor, base_N[i])
        found = _find_above(x_N, start, end, limit, indices, count)
        for i in range(uint64(count), uint64(found)):
            values[i] = x_N[indices[i]]
        start, count = end, found
    return count, start


def add_and_find_above(
    x_N: np.ndarray,
    base_N: np.ndarray,
    step_N: np.ndarray,
    factor: float,
    threshold: float,
    start: int,
    stop: int,
) -> list[tuple[np.ndarray, np.ndarray]]:
    """Set x = base + factor * step in [start, stop), rounded once, and search it. Local.

    Returns:
        The magnitudes above `threshold`, inf and NaN, as consecutive pairs of (K,) uint32 indices
        and (K,) float32 values.
    """
    pieces, capacity = [], (stop - start) // 64 + 2 * _TILE
    while start < stop:
        indices, values = np.empty(capacity, np.uint32), np.empty(capacity, np.float32)
        count, start = _add_and_scan(
            x_N, base_N, step_N, factor, threshold, start, stop, indices, values
        )
        pieces.append((indices[:count], values[:count]))
    return pieces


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

    Either exactly k exceed it, or it is the k-th largest, which is tied, or it is 0.
    """
    low, high = 0, _MAGNITUDE_BITS
    while low < high:
        middle = (low + high) >> 1
        count = _count_above(bits_M, m, middle)
        if count == k:
            return middle
        low, high = (middle + 1, high) if count > k else (low, middle)
    return low


@inlined
def _find_lower_bound(x_L, k, bits_L):  # type: ignore[no-untyped-def]
    """Return a limit that the k largest non-zero magnitudes of a chunk exceed, and few others.

    The chunk is viewed as a matrix of at least 2 k columns. The k largest column maxima are k
    different elements, so the k-th largest element is no smaller. `bits_L` is scratch space.
    """
    width = -(-2 * k // _WORD) * _WORD
    if width > len(x_L):
        return 0
    bits_L[:width] = 0
    for row in range(len(x_L) // width):
        for i in range(uint64(width)):
            bits_L[i] = max(bits_L[i], _magnitude_bits(x_L[uint64(row * width) + i]))
    return max(_find_cutoff(bits_L, width, k) - 1, 0)


@njit(fastmath={"reassoc"})
def _sum_of_squares(x_L):  # type: ignore[no-untyped-def]
    """Sum the squares in float64, in any order so that it vectorizes; the sum is only logged."""
    total = 0.0
    for i in range(len(x_L)):
        total += float64(x_L[i]) * float64(x_L[i])
    return total


@kernel(int64(_FLOATS, float32, _FLOATS, _FLOATS, int64, float64, _INDICES, _FLOATS, float64[::1]))
def add_change_and_select(  # type: ignore[no-untyped-def]
    residual_N, decay, center_N, params_N, chunk, density, indices_K, values_K, unselected_sq_C
):
    """Set residual = decay * residual + (center - params), and select the top of each chunk.

    The entries go to `indices_K` and `values_K`, and the squared norm of each chunk's other
    elements to `unselected_sq_C`. Returns the number of entries.
    """
    n = len(residual_N)
    if not (n == len(center_N) == len(params_N) and len(indices_K) == len(values_K)):
        raise ValueError("the vectors differ in length")
    if chunk < 1 or not 0.0 < density <= 1.0 or len(unselected_sq_C) != -(-n // chunk):
        raise ValueError("the chunks or their density do not fit the vector")
    found_L, bits_L = np.empty(min(chunk, n) + 1, np.uint32), np.empty(min(chunk, n), np.int32)
    count = 0
    for start in range(0, n, chunk):
        stop, first = min(start + chunk, n), count
        k = math.ceil(density * (stop - start))
        if count + k > len(indices_K):
            raise ValueError("the buffers for the entries are too short")
        for i in range(uint64(start), uint64(stop)):
            residual_N[i] = residual_N[i] * decay + (center_N[i] - params_N[i])
        x_L = residual_N[start:stop]
        m = _find_above(residual_N, start, stop, _find_lower_bound(x_L, k, bits_L), found_L, 0)
        for i in range(m):
            bits_L[i] = _magnitude_bits(residual_N[found_L[i]])
        cutoff = _find_cutoff(bits_L, m, k)
        ties, kept = k - _count_above(bits_L, m, cutoff), uint64(0)
        for i in range(m):
            tied = (bits_L[i] == cutoff) & (ties > 0)
            ties -= tied
            found_L[kept] = found_L[i]
            kept += uint64((bits_L[i] > cutoff) | tied)
        for index in found_L[:kept]:
            indices_K[count], values_K[count] = index, residual_N[index]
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
        raise ValueError("the counts do not fit the entries")
    return starts_M


@kernel(int64(int64[:, ::1], int16[:, ::1], int16[::1]))
def count_senders(counts_MB, entries_EW, senders_E):  # type: ignore[no-untyped-def]
    """Write how many of M messages have each entry's index; return the distinct indices' number.

    `sync/sparse_messages.py` describes the entries, of which `counts_MB` lie in each block.
    """
    starts_M = _find_message_starts(counts_MB, len(entries_EW), len(senders_E))
    counters = np.empty(1 << 16, np.int16)
    n_distinct = 0
    for block in range(counts_MB.shape[1]):
        counters[:] = 0
        for m in range(len(counts_MB)):
            for i in range(uint64(starts_M[m]), uint64(starts_M[m] + counts_MB[m, block])):
                n_distinct += counters[entries_EW[i, 0] & 0xFFFF] == 0
                counters[entries_EW[i, 0] & 0xFFFF] += 1
        for m in range(len(counts_MB)):
            for i in range(uint64(starts_M[m]), uint64(starts_M[m] + counts_MB[m, block])):
                senders_E[i] = counters[entries_EW[i, 0] & 0xFFFF]
            starts_M[m] += counts_MB[m, block]
    return n_distinct


@kernel(void(int64[:, ::1], int16[:, ::1], _FLOATS, _FLOATS))
def add_entries(counts_MB, entries_EW, values_E, x_N):  # type: ignore[no-untyped-def]
    """Add values to a vector at the indices of such entries, one message after the other."""
    starts_M = _find_message_starts(counts_MB, len(entries_EW), len(values_E))
    for block in range(counts_MB.shape[1]):
        for m in range(len(counts_MB)):
            for i in range(uint64(starts_M[m]), uint64(starts_M[m] + counts_MB[m, block])):
                index = uint64((block << 16) + (1 << 15) + entries_EW[i, 0])
                if index >= uint64(len(x_N)):
                    raise ValueError("an index lies outside the vector")
                x_N[index] += values_E[i]
            starts_M[m] += counts_MB[m, block]
