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

if TYPE_CHECKING:
    from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms
    from hpctrain.compress.topk.selection_weights import SelectionWeights

MAGNITUDE_BITS = 0x7FFFFFFF
WORD = 64
"""Elements that are compared at once, giving one bit each."""
_LINE = 16
"""Elements in a cache line."""
_AHEAD = 512
"""The distance in elements at which a pass prefetches."""
_TILE = 256
"""Elements that are accumulated before they are searched."""
FLOATS = float32[::1]
INDICES = uint32[::1]
INTEGERS = int64[::1]
# Typed as Any, because numba's annotations count the typing context among the arguments.
_intrinsic: Any = intrinsic


@_intrinsic
def _floats_at(_context, address):  # type: ignore[no-untyped-def]
    """Turn an address into a pointer, by which a kernel can take any number of float32 arrays."""

    def generate(context, builder, signature, args):  # type: ignore[no-untyped-def]
        return builder.inttoptr(args[0], context.get_value_type(signature.return_type))

    return types.CPointer(float32)(int64), generate


@_intrinsic
def prefetch(_context, x_N, index):  # type: ignore[no-untyped-def]
    """Start to load an element into the cache. The index may lie outside the array."""

    def generate(context, builder, signature, args):  # type: ignore[no-untyped-def]
        data = context.make_array(signature.args[0])(context, builder, args[0]).data
        address = builder.bitcast(builder.gep(data, [args[1]]), ir.IntType(8).as_pointer())
        flags = [ir.IntType(32)(flag) for flag in (0, 3, 1)]  # for reading, to keep, as data
        function_type = ir.FunctionType(ir.VoidType(), [arg.type for arg in (address, *flags)])
        function = builder.module.declare_intrinsic("llvm.prefetch", [address.type], function_type)
        builder.call(function, [address, *flags])
        return context.get_dummy_value()

    return types.void(FLOATS, int64), generate


@_intrinsic
def trailing_zeros(_context, mask):  # type: ignore[no-untyped-def]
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
def _prefetch_ahead(x_N, first, length):  # type: ignore[no-untyped-def]
    """Start to load a later tile, so that the memory stays busy while this one is computed."""
    for offset in range(0, int64(length), _LINE):
        prefetch(x_N, int64(first) + offset + _AHEAD)


@inlined
def magnitude_bits(value):  # type: ignore[no-untyped-def]
    """Return the bits of a float32's magnitude as an int32."""
    return int32(np.float32(value).view(np.int32) & MAGNITUDE_BITS)


@inlined
def find_above(x_N, start, stop, limit, indices, count, usual_hits=3):  # type: ignore[no-untyped-def]
    """Append the indices in [start, stop) whose magnitude bits exceed `limit`; return the count.

    `indices` holds `count` entries, and has room for stop - start + 1 more. Few words should have
    more than `usual_hits`.
    """
    end = uint64(count)
    tail = stop - (stop - start) % WORD
    for first in range(start, tail, WORD):
        mask = _mask_above(x_N, first, limit)
        # Write some indices, but advance only on a hit: cheaper than a mispredicted branch.
        for _ in range(usual_hits):
            indices[end] = first + trailing_zeros(mask)
            end += uint64(mask != 0)
            mask &= mask - uint64(1)  # clears the lowest set bit
        while mask:
            indices[end] = first + trailing_zeros(mask)
            end += uint64(1)
            mask &= mask - uint64(1)  # clears the lowest set bit
    for i in range(tail, stop):
        indices[end] = i
        end += uint64(magnitude_bits(x_N[i]) > limit)
    return int64(end)


_NUMBERS = types.UniTuple(float32, 7)
_TERMS = types.Tuple((FLOATS, int64, int64[::1], types.UniTuple(FLOATS, 4), _NUMBERS))
_WEIGHTS = types.Tuple((FLOATS, int64[:, ::1], int64, int64, int64))
_SEARCH = types.Tuple((float32, int64))
_FOUND = types.Tuple((INDICES, FLOATS, FLOATS))
# The kernel has one signature, so empty arrays stand for absent terms and weights.
_NO_FLOATS = np.empty(0, np.float32)
_NO_TERMS = (_NO_FLOATS, 0, np.empty(0, np.int64), (_NO_FLOATS,) * 4, (np.float32(0.0),) * 7)
_NO_WEIGHTS = (_NO_FLOATS, np.empty((4, 0), np.int64), 0, 1, 1)


@inlined
def _accumulate_tile(x_N, terms, first, length, tile_T):  # type: ignore[no-untyped-def]
    """Run `AccumulatorTerms.compute` on one tile, with the direction in `tile_T`.

    Each term has its own loop. In a single loop, an absent vector would seem to overlap the others,
    and the compiled code would fall back to scalar instructions.
    """
    part_N, part_start, peer_addresses, vectors, numbers = terms
    params_N, velocity_N, next_velocity_N, residual_N = vectors
    scale, clip, weight_decay, momentum, nesterov, lr, decay = numbers
    in_part = first - uint64(part_start)

    _prefetch_ahead(part_N, in_part, length)
    for i in range(length):
        tile_T[i] = part_N[in_part + i] * scale
    for peer in range(len(peer_addresses)):
        peer_grad_N = _floats_at(peer_addresses[peer])
        for i in range(length):
            tile_T[i] += peer_grad_N[first + i]
    if clip != 1.0:
        for i in range(length):
            tile_T[i] *= clip
    if len(params_N):
        _prefetch_ahead(params_N, first, length)
        for i in range(length):
            tile_T[i] += weight_decay * params_N[first + i]
    if len(velocity_N):
        _prefetch_ahead(velocity_N, first, length)
        _prefetch_ahead(next_velocity_N, first, length)
        for i in range(length):
            velocity = velocity_N[first + i] * momentum + tile_T[i]
            next_velocity_N[first + i] = velocity
            tile_T[i] = tile_T[i] + momentum * velocity if nesterov else velocity
    _prefetch_ahead(x_N, first, length)
    if len(residual_N) and residual_N.ctypes.data == x_N.ctypes.data:
        for i in range(length):
            x_N[first + i] = tile_T[i] * lr + decay * x_N[first + i]
    elif len(residual_N):
        _prefetch_ahead(residual_N, first, length)
        for i in range(length):
            x_N[first + i] = tile_T[i] * lr + decay * residual_N[first + i]
    else:
        for i in range(length):
            x_N[first + i] = tile_T[i] * lr


@kernel(
    types.UniTuple(int64, 2)(
        FLOATS, _TERMS, _WEIGHTS, _SEARCH, int64, int64, FLOATS, _FOUND, int64
    ),
    allocates=False,
)
def _add_and_scan(x_N, terms, weights, search, start, stop, tile_T, found, count):  # type: ignore[no-untyped-def]
    """Run `add_and_find_above`, which has checked the lengths, until `found` is full.

    `found` holds `count` entries. Returns their new number, and the first element not processed.
    """
    factors_F, matrices_4M, offset, block, stride = weights
    indices, values, scores = found
    threshold, usual_hits = search
    limit = magnitude_bits(threshold)
    # With weights, each tile's weighted values are searched; without, the vector itself.
    ranked = tile_T if len(factors_F) else x_N
    matrix = 0
    row = 0
    column = 0
    row_stop = start
    while start < stop and count + _TILE < len(indices):
        length = min(_TILE, stop - start)
        if len(factors_F) and start == row_stop:
            index = offset + start // block * stride + start % block
            while matrix + 1 < matrices_4M.shape[1] and matrices_4M[0, matrix + 1] <= index:
                matrix += 1
            index -= matrices_4M[0, matrix]  # the matrix's start in the flat vector
            first_factor = matrices_4M[1, matrix]
            height = matrices_4M[2, matrix]
            width = matrices_4M[3, matrix]
            row = first_factor + index // width
            column = first_factor + height + index % width
            row_stop = start + min(width - index % width, block - start % block)
        if len(factors_F):
            # A tile lies within one row and one block, so that its factors are consecutive.
            length = min(length, row_stop - start)

        first = uint64(start)
        if len(terms[0]):
            _accumulate_tile(x_N, terms, first, uint64(length), tile_T)
        if len(factors_F):
            row_factor = factors_F[row]
            for i in range(uint64(length)):
                tile_T[i] = x_N[first + i] * (row_factor * factors_F[uint64(column) + i])

        # Where the tile begins in `ranked`.
        place = 0 if len(factors_F) else start
        n_found = find_above(ranked, place, place + length, limit, indices, count, usual_hits)
        for i in range(uint64(count), uint64(n_found)):
            scores[i] = ranked[indices[i]]
            indices[i] += start - place
            values[i] = x_N[indices[i]]
        start += length
        column += length
        count = n_found
    return count, start


@kernel(types.void(_FOUND, float32, int64), allocates=False)
def move_largest_to_front(found, cutoff, k):  # type: ignore[no-untyped-def]
    """Run `trim_to_topk` in place, given the k-th largest magnitude of the scores."""
    indices, values, scores = found
    surplus = -k
    for i in range(len(scores)):
        surplus += abs(scores[i]) >= cutoff
    last = len(scores) - 1
    while surplus > 0:  # the last ties are dropped; no candidate has the score 0
        if abs(scores[last]) == cutoff:
            scores[last] = 0.0
            surplus -= 1
        last -= 1
    kept = uint64(0)
    for i in range(len(scores)):
        score = scores[i]
        # As in `find_above`, every entry is written, but only those that stay are counted.
        indices[kept] = indices[i]
        values[kept] = values[i]
        scores[kept] = score
        kept += uint64(abs(score) >= cutoff)


def add_and_find_above(
    x_N: np.ndarray,
    terms: AccumulatorTerms | None,
    weights: SelectionWeights | None,
    threshold: float,
    start: int,
    stop: int,
    density: float = 0.0,
) -> list[tuple[np.ndarray, ...]]:
    """Set x to the sum of `terms`, if there are any, in [start, stop), and search it.

    `density` is the share of the elements that will probably be found. It affects only the speed.

    Returns:
        The elements whose weighted magnitude exceeds `threshold`, and inf and NaN, as consecutive
        triples of (K,) uint32 indices, (K,) float32 values and (K,) weighted values.
    """
    lengths = {len(x_N)}
    terms_by_stop: dict[int, tuple[object, ...]] = {len(x_N): _NO_TERMS}
    if terms:
        lengths |= {len(terms.gradient), *map(len, terms.peer_grads)}
        lengths |= {len(vector_N) for vector_N in _list_vectors(terms) if len(vector_N)}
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

    tile_T = np.empty(_TILE, np.float32)
    search = np.float32(threshold), min(2 + round(1.5 * WORD * density), 8)
    capacity = int((stop - start) * min(1.25 * density + 1 / 256, 1.0)) + 2 * _TILE
    pieces = []
    found = _allocate_found(capacity)
    count = 0
    for part_stop, summands in terms_by_stop.items():
        end = min(part_stop, stop)
        while start < end:
            count, start = _add_and_scan(
                x_N, summands, factors, search, start, end, tile_T, found, count
            )
            if start < end:  # the buffers are full, so the kernel continues with new ones
                pieces.append(tuple(array[:count] for array in found))
                found = _allocate_found(capacity)
                count = 0
    return [*pieces, tuple(array[:count] for array in found)]


def _allocate_found(capacity: int) -> tuple[np.ndarray, ...]:
    return np.empty(capacity, np.uint32), *np.empty((2, capacity), np.float32)


def _list_vectors(terms: AccumulatorTerms) -> tuple[np.ndarray, ...]:
    return terms.params_N, terms.velocity_N, terms.next_velocity_N, terms.residual_N


def _split_terms(terms: AccumulatorTerms) -> dict[int, tuple[object, ...]]:
    """Return the kernel's `terms` for each contiguous part of the gradient, keyed by its end."""
    gradient = terms.gradient
    rule = terms.weight_decay, terms.momentum, terms.nesterov
    numbers = tuple(map(np.float32, (gradient.scale, terms.clip, *rule, terms.lr, terms.decay)))
    peer_addresses = np.array([peer_grad.ctypes.data for peer_grad in terms.peer_grads], np.int64)
    return {
        start + len(part_N): (part_N, start, peer_addresses, _list_vectors(terms), numbers)
        for start, part_N in gradient.parts.items()
        if len(part_N)
    }
