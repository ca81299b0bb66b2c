"""Triton kernels for the small steps of the low-rank part, as `low_rank_bases.py` computes them.

A program handles one matrix, which is a `Panelled` of a table. It visits `BLOCK` elements of all
its vectors at a time. All vectors of length F have the order of `BasesLayout`.
"""

import triton
import triton.language as tl

from hpctrain.compress.topk import low_rank_bases
from hpctrain.compress.topk.fused import lookup
from hpctrain.compress.topk.fused.passes import locate_vectors

RATE = tl.constexpr(low_rank_bases.RATE)
NEGLIGIBLE = tl.constexpr(low_rank_bases.NEGLIGIBLE)
MIN_NEW_SHARE = tl.constexpr(low_rank_bases.MIN_NEW_SHARE)


@triton.jit
def _find_matrix(table):
    """Return this program's number among all bases, its rank and shape, and its two offsets."""
    matrix = table + tl.program_id(0) * lookup.PANELLED_END
    return (
        tl.load(matrix + lookup.NUMBER),
        tl.load(matrix + lookup.RANK),
        tl.load(matrix + lookup.HEIGHT),
        tl.load(matrix + lookup.WIDTH),
        tl.load(matrix + lookup.LEFT),
        tl.load(matrix + lookup.RIGHT),
    )


@triton.jit
def _find_largest(vectors, n, BLOCK: tl.constexpr):
    """Return the largest magnitude among n consecutive elements."""
    largest = tl.zeros((BLOCK,), tl.float32)
    for first in range(0, n, BLOCK):
        places = first + tl.arange(0, BLOCK)
        largest = tl.maximum(largest, tl.abs(tl.load(vectors + places, places < n, 0.0)))
    return tl.max(largest)


@triton.jit
def _sum_squares(vectors, n, divisor, BLOCK: tl.constexpr):
    total = tl.zeros((BLOCK,), tl.float32)
    for first in range(0, n, BLOCK):
        places = first + tl.arange(0, BLOCK)
        values = tl.div_rn(tl.load(vectors + places, places < n, 0.0), divisor)
        total += values * values
    return tl.sum(total)


@triton.jit
def _multiply_left(p, a, divisor, rank, height, VECTORS: tl.constexpr, BLOCK: tl.constexpr):
    """Return the (V, V) product C = Pᵀ A / divisor."""
    c = tl.zeros((VECTORS, VECTORS), tl.float32)
    for first in range(0, height, BLOCK):
        offsets, exists = locate_vectors(rank, height, first + tl.arange(0, BLOCK), VECTORS)
        scaled = tl.div_rn(tl.load(a + offsets, exists, 0.0), divisor)
        c = tl.dot(tl.load(p + offsets, exists, 0.0), tl.trans(scaled), c)
    return c


@triton.jit
def correct_factors(table, bases, factors, is_fitted, VECTORS: tl.constexpr, BLOCK: tl.constexpr):
    """Subtract Q Cᵀ from the product Gᵀ P, which gives the factor B."""
    number, rank, height, width, left, right = _find_matrix(table)
    one = tl.full((), 1.0, tl.float32)
    c = _multiply_left(bases + left, factors + left, one, rank, height, VECTORS, BLOCK)
    c *= tl.load(is_fitted + number)
    for first in range(0, width, BLOCK):
        offsets, exists = locate_vectors(rank, width, first + tl.arange(0, BLOCK), VECTORS)
        b = tl.load(factors + right + offsets, exists, 0.0)
        b -= tl.dot(c, tl.load(bases + right + offsets, exists, 0.0))
        tl.store(factors + right + offsets, b, exists)


@triton.jit
def _move_mean(powers, moved, exists, change, has_gradient):
    earlier = tl.load(powers, exists, 0.0)
    mean = tl.where(has_gradient, earlier * (1 - RATE) + change, earlier)
    tl.store(moved, tl.where(tl.abs(mean) > NEGLIGIBLE, mean, 0.0), exists)


@triton.jit
def iterate(
    table, bases, factors, is_fitted, powers, moved, VECTORS: tl.constexpr, BLOCK: tl.constexpr
):
    """Write the running means after a power iteration to `moved`."""
    number, rank, height, width, left, right = _find_matrix(table)
    largest = tl.maximum(
        _find_largest(factors + left, rank * height, VECTORS * BLOCK),
        _find_largest(factors + right, rank * width, VECTORS * BLOCK),
    )
    has_gradient = largest > 0
    squares = _sum_squares(factors + left, rank * height, largest, VECTORS * BLOCK)
    squares += _sum_squares(factors + right, rank * width, largest, VECTORS * BLOCK)
    c = _multiply_left(bases + left, factors + left, largest, rank, height, VECTORS, BLOCK)
    fitted_c = c * tl.load(is_fitted + number)
    c *= RATE / squares
    for first in range(0, height, BLOCK):
        offsets, exists = locate_vectors(rank, height, first + tl.arange(0, BLOCK), VECTORS)
        a = tl.div_rn(tl.load(factors + left + offsets, exists, 0.0), largest)
        places = left + offsets
        _move_mean(powers + places, moved + places, exists, tl.dot(c, a), has_gradient)
    for first in range(0, width, BLOCK):
        offsets, exists = locate_vectors(rank, width, first + tl.arange(0, BLOCK), VECTORS)
        b = tl.div_rn(tl.load(factors + right + offsets, exists, 0.0), largest)
        b = tl.dot(fitted_c, tl.load(bases + right + offsets, exists, 0.0), b)
        places = right + offsets
        _move_mean(powers + places, moved + places, exists, tl.dot(tl.trans(c), b), has_gradient)


@triton.jit
def orthonormalize(
    table, powers, probes, bases, is_fitted, VECTORS: tl.constexpr, BLOCK: tl.constexpr
):
    """Apply Gram-Schmidt to a matrix's left or right vectors, as the grid's second axis says.

    Each pass removes one vector's direction from the later ones, and multiplies all by the next.
    """
    number, rank, height, width, left, right = _find_matrix(table)
    has_means = _find_largest(powers + left, rank * height, VECTORS * BLOCK) > 0
    tl.store(is_fitted + number, has_means.to(tl.float32))
    start = tl.where(tl.program_id(1) == 0, left, right)
    length = tl.where(tl.program_id(1) == 0, height, width)
    vectors = tl.arange(0, VECTORS)

    least = tl.zeros((VECTORS,), tl.float32)
    products = tl.zeros((VECTORS,), tl.float32)
    for first in range(0, length, BLOCK):
        offsets, exists = locate_vectors(rank, length, first + tl.arange(0, BLOCK), VECTORS)
        if has_means:
            block = tl.load(powers + start + offsets, exists, 0.0)
        else:
            block = tl.load(probes + start + offsets, exists, 0.0)
        tl.store(bases + start + offsets, block, exists)
        least += MIN_NEW_SHARE * tl.sum(block * block, 1)
        products += tl.sum(block * _pick_vector(block, vectors, 0)[None, :], 1)

    for index in range(rank):
        square = tl.sum(tl.where(vectors == index, products, 0.0))
        is_new = square > tl.sum(tl.where(vectors == index, least, 0.0))
        inverse_norm = tl.where(is_new, tl.rsqrt(square), 0.0)
        overlaps = tl.where(vectors > index, products * inverse_norm, 0.0)
        products = tl.zeros((VECTORS,), tl.float32)
        tl.debug_barrier()  # other threads may have written these elements
        for first in range(0, length, BLOCK):
            offsets, exists = locate_vectors(rank, length, first + tl.arange(0, BLOCK), VECTORS)
            exists &= vectors[:, None] >= index
            block = tl.load(bases + start + offsets, exists, 0.0)
            unit = _pick_vector(block, vectors, index)[None, :] * inverse_norm
            block = tl.where(vectors[:, None] == index, unit, block - overlaps[:, None] * unit)
            tl.store(bases + start + offsets, block, exists)
            products += tl.sum(block * _pick_vector(block, vectors, index + 1)[None, :], 1)


@triton.jit
def _pick_vector(block, vectors, index):
    return tl.sum(tl.where(vectors[:, None] == index, block, 0.0), 0)
