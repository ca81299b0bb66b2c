"""numba kernels of top-k selection (`topk/select.py`).

A cache-sized part of a vector is accumulated and then searched at once, so the vector passes
through memory only once. Magnitudes are compared as integers: the bits of non-negative floats sort
like their values, with inf and NaN last. numba checks dtypes and contiguity against the signatures,
but no array bounds, so the lengths are checked before a kernel runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from llvmlite import ir
from numba import float32, int32, int64, types, uint32, uint64
from numba.extending import intrinsic

from hpctrain.compress.kernel_cache import inlined, kernel
from hpctrain.compress.topk.accumulator_terms import BorrowedGradient, ScaledSum

if TYPE_CHECKING:
    from hpctrain.compress.topk.selection_weights import SelectionWeights

MAGNITUDE_BITS = 0x7FFFFFFF
WORD = 64
"""Elements that are compared at once, giving one bit each."""
_TILE = 512
"""Elements that are accumulated before they are searched."""
FLOATS = float32[::1]
INDICES = uint32[::1]
# Typed as Any, because numba's annotations count the typing context among the arguments.
_intrinsic: Any = intrinsic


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
        vector = ir.VectorType(ir.IntType(32), WORD)
        data = context.make_array(signature.args[0])(context, builder, args[0]).data
        address = builder.bitcast(builder.gep(data, [args[1]]), vector.as_pointer())
        magnitudes = builder.and_(builder.load(address, align=1), vector([MAGNITUDE_BITS] * WORD))
        # Broadcast the limit to all lanes of a vector.
        first = builder.insert_element(vector(None), args[2], ir.IntType(32)(0))
        limits = builder.shuffle_vector(first, first, vector(None))
        return builder.bitcast(builder.icmp_signed(">", magnitudes, limits), ir.IntType(WORD))

    return uint64(FLOATS, int64, int32), generate


@inlined
def magnitude_bits(value):  # type: ignore[no-untyped-def]
    """Return the bits of a float32's magnitude as an int32."""
    return int32(np.float32(value).view(np.int32) & MAGNITUDE_BITS)


@inlined
def find_above(x_N, start, stop, limit, indices, count):  # type: ignore[no-untyped-def]
    """Append the indices in [start, stop) whose magnitude bits exceed `limit`; return the count.

    `indices` holds `count` entries, and has room for stop - start + 1 more.
    """
    end = uint64(count)
    tail = stop - (stop - start) % WORD
    for first in range(start, tail, WORD):
        mask = _mask_above(x_N, first, limit)
        # Write three indices, but advance only on a hit: cheaper than a mispredicted branch.
        for _ in range(3):
            indices[end] = first + _trailing_zeros(mask)
            end += uint64(mask != 0)
            mask &= mask - uint64(1)  # clears the lowest set bit
        while mask:
            indices[end] = first + _trailing_zeros(mask)
            end += uint64(1)
            mask &= mask - uint64(1)  # clears the lowest set bit
    for i in range(tail, stop):
        indices[end] = i
        end += uint64(magnitude_bits(x_N[i]) > limit)
    return int64(end)


_TERMS = types.Tuple((FLOATS, FLOATS, int64, types.UniTuple(float32, 3)))
_WEIGHTS = types.Tuple((FLOATS, int64[:, ::1], int64, int64, int64))
_FOUND = types.Tuple((INDICES, FLOATS, FLOATS))
# The kernel has one signature, so empty arrays stand for absent terms and weights.
_NO_TERMS = (np.empty(0, np.float32), np.empty(0, np.float32), 0, (np.float32(0.0),) * 3)
_NO_WEIGHTS = (np.empty(0, np.float32), np.empty((4, 0), np.int64), 0, 1, 1)


@kernel(types.UniTuple(int64, 2)(FLOATS, _TERMS, _WEIGHTS, float32, int64, int64, FLOATS, _FOUND))
def _add_and_scan(x_N, terms, weights, threshold, start, stop, tile_T, found):  # type: ignore[no-untyped-def]
    """Run `add_and_find_above`, which has checked the lengths, until `found` is full.

    Returns the number of entries written, and the index of the first element not yet processed.
    """
    base_N, part_N, part_start, (scale, factor, decay) = terms
    factors_F, matrices_4M, offset, block, stride = weights
    indices, values, scores = found
    limit = magnitude_bits(threshold)
    # With weights, each tile's weighted values are searched; without, the vector itself.
    ranked = tile_T if len(factors_F) else x_N
    count = 0
    matrix = 0
    row = 0
    column = 0
    while start < stop and count + _TILE < len(indices):
        length = min(_TILE, stop - start)
        if len(factors_F):
            index = offset + start // block * stride + start % block
            while matrix + 1 < matrices_4M.shape[1] and matrices_4M[0, matrix + 1] <= index:
                matrix += 1
            index -= matrices_4M[0, matrix]  # the matrix's start in the flat vector
            first_factor = matrices_4M[1, matrix]
            height = matrices_4M[2, matrix]
            width = matrices_4M[3, matrix]
            row = first_factor + index // width
            column = first_factor + height + index % width
            # A tile lies within one row and one block, so that its factors are consecutive.
            length = min(length, width - index % width)
            length = min(length, block - start % block)

        first = uint64(start)
        if len(base_N):
            for i in range(first, first + uint64(length)):
                x_N[i] = _fma(part_N[i - uint64(part_start)] * scale, factor, base_N[i] * decay)
        if len(factors_F):
            row_factor = factors_F[row]
            for i in range(uint64(length)):
                tile_T[i] = x_N[first + i] * (row_factor * factors_F[uint64(column) + i])

        # Where the tile begins in `ranked`.
        place = 0 if len(factors_F) else start
        n_found = find_above(ranked, place, place + length, limit, indices, count)
        for i in range(uint64(count), uint64(n_found)):
            scores[i] = ranked[indices[i]]
            indices[i] += start - place
            values[i] = x_N[indices[i]]
        start += length
        count = n_found
    return count, start


def add_and_find_above(
    x_N: np.ndarray,
    terms: ScaledSum | None,
    weights: SelectionWeights | None,
    threshold: float,
    start: int,
    stop: int,
) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Set x to the sum of `terms`, if there are any, in [start, stop), and search it. Local.

    Returns:
        The elements whose weighted magnitude exceeds `threshold`, and inf and NaN, as consecutive
        triples of (K,) uint32 indices, (K,) float32 values and (K,) weighted values.
    """
    lengths = {len(x_N)}
    terms_by_stop: dict[int, tuple[object, ...]] = {len(x_N): _NO_TERMS}
    if terms:
        lengths |= {len(terms.base_N), len(terms.step_N)}
        terms_by_stop = _split_terms(terms)
    factors: tuple[object, ...] = _NO_WEIGHTS
    if weights:
        span = weights.span
        lengths.add(span.count_below(span.stop))
        factors = (
            weights.factors_F.numpy(),
            weights.matrices_4M,
            span.start,
            span.block,
            span.stride,
        )
    if len(lengths) > 1 or not 0 <= start <= stop <= len(x_N):
        raise ValueError(
            f"top-k's vectors differ in length, or do not contain the range [{start}, {stop}); "
            f"their lengths are {sorted(lengths)}"
        )

    pieces = []
    # If more than one element in 64 is found, the kernel stops and continues with new buffers.
    capacity = (stop - start) // 64 + 2 * _TILE
    tile_T = np.empty(_TILE, np.float32)
    for part_stop, summands in terms_by_stop.items():
        end = min(part_stop, stop)
        while start < end:
            indices = np.empty(capacity, np.uint32)
            values, scores = np.empty((2, capacity), np.float32)
            found = indices, values, scores
            count, start = _add_and_scan(
                x_N, summands, factors, threshold, start, end, tile_T, found
            )
            pieces.append((indices[:count], values[:count], scores[:count]))
    return pieces


def _split_terms(terms: ScaledSum) -> dict[int, tuple[object, ...]]:
    """Return the kernel's `terms` for each contiguous part of `step_N`, keyed by the part's end."""
    step = terms.step_N
    if not isinstance(step, BorrowedGradient):
        step = BorrowedGradient({0: step})
    numbers = np.float32(step.scale), np.float32(terms.factor), np.float32(terms.decay)
    return {
        start + len(part_N): (terms.base_N, part_N, start, numbers)
        for start, part_N in step.parts.items()
    }
