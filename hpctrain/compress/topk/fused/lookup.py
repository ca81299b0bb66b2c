"""How a kernel reads the tables of `tables.py`, and finds an element and its weight."""

import triton
import triton.language as tl

from hpctrain.compress.topk.fused import tables


def _number_columns(table: type[tuple[int, ...]], names: str) -> list[tl.constexpr]:
    """Return the places of some fields in a row. The name "end" gives the length of a row."""
    fields = (*table._fields, "end")  # type: ignore[attr-defined]
    return [tl.constexpr(fields.index(name)) for name in names.split()]


N, N_PARTS, BLOCK_BITS = _number_columns(tables.Plan, "n n_parts block_bits")
PART_LENGTH, IS_PACKED, PARTS = _number_columns(tables.Plan, "part_length is_packed end")
START, N_MATRICES, WEIGHS_VALUES = _number_columns(tables.Plan, "start n_matrices weighs_values")
CAPACITY, N_BYTES, N_SUMMANDS = _number_columns(tables.Plan, "capacity n_bytes n_summands")
HIGH_START, LOW_START = _number_columns(tables.Plan, "high_start low_start")
VALUE_START, N_PLANES, IS_LOG4 = _number_columns(tables.Plan, "value_start n_planes is_log4")
SHARED_K, SAMPLE_HITS = _number_columns(tables.Plan, "shared_k sample_hits")
INDEX_BITS, N_TILES = _number_columns(tables.Plan, "index_bits n_tiles")

HEIGHT, WIDTH, PANELLED_END = _number_columns(tables.Panelled, "height width end")
SOURCE, SOURCE_IS_HALF = _number_columns(tables.Panelled, "source source_is_half")
TARGET, TARGET_IS_HALF = _number_columns(tables.Panelled, "target target_is_half")
RANK, LEFT, RIGHT, NUMBER = _number_columns(tables.Panelled, "rank left right number")
ROW_PARTIALS, COLUMN_PARTIALS = _number_columns(tables.Panelled, "row_partials column_partials")
LINES, MARKS = _number_columns(tables.Panelled, "lines marks")

SUMMANDS_START, SUMMANDS, LENGTH = _number_columns(tables.PartialSum, "source n_summands length")
SUM_START, DIVISOR, PARTIAL_SUM_END = _number_columns(tables.PartialSum, "target divisor end")


@triton.jit
def find_last_at_most(ascending, stride, count, value):
    """Return the place of the last of `count` strided numbers that does not exceed each value."""
    found = value * 0
    while count > 1:
        half = count // 2
        is_behind = tl.load(ascending + (found + half) * stride) <= value
        found = tl.where(is_behind, found + half, found)
        count -= half
    return found


@triton.jit
def find_part(plan, row):
    """Return a row's part, and the distance of its shard from the first one."""
    n_parts = tl.load(plan + N_PARTS)
    part = row % n_parts
    shard_start = row // n_parts * tl.load(plan + N)
    if tl.load(plan + IS_PACKED) != 0:
        part = tl.load(plan + PARTS + row)
    return part, shard_start


@triton.jit
def to_indices(plan, part, positions):
    """Convert positions within a part to indices of the shard."""
    bits = tl.load(plan + BLOCK_BITS)
    blocks = (positions >> bits) * tl.load(plan + N_PARTS) + part
    return (blocks << bits) + (positions - ((positions >> bits) << bits))


@triton.jit
def to_addresses(plan, row, positions, indices):
    """Return where the vector holds a row's elements. `indices` count from the first shard."""
    packed = row * tl.load(plan + PART_LENGTH) + positions
    return tl.where(tl.load(plan + IS_PACKED) != 0, packed, indices)


@triton.jit
def find_matrix(plan, matrices, indices):
    """Return the offsets of elements in their matrices, and those matrices' entries of a table."""
    count = tl.load(plan + N_MATRICES)
    in_model = tl.load(plan + START) + indices
    column = matrices + find_last_at_most(matrices, 1, count, in_model)
    first_line = tl.load(column + count)
    height = tl.load(column + 2 * count)
    width = tl.load(column + 3 * count)
    return in_model - tl.load(column), first_line, height, width


@triton.jit
def weights_at(plan, lines, matrices, indices, mask):
    """Return `SelectionWeights.take` of int64 indices, or ones if there are no weights."""
    weights = tl.full(indices.shape, 1.0, tl.float32)
    if tl.load(plan + N_MATRICES) > 0:
        offsets, first, height, width = find_matrix(plan, matrices, tl.where(mask, indices, 0))
        rows = offsets // width
        columns = offsets - rows * width
        weights = tl.load(lines + first + rows) * tl.load(lines + first + height + columns)
    return weights


@triton.jit
def magnitude_bits(values):
    """Return the int32 bits of float32 magnitudes, which sort like them, with inf and NaN last."""
    return values.to(tl.int32, bitcast=True) & 0x7FFFFFFF


@triton.jit
def sum_first(counts, n):
    """Return the int64 sum of the first n int32 counts."""
    total = tl.zeros((256,), tl.int64)
    for first in range(0, n, 256):
        places = first + tl.arange(0, 256)
        total += tl.load(counts + places, places < n, 0)
    return tl.sum(total)
