"""Triton kernels that pass over many matrices at once, each of which is a `Panelled` of a table.

A program visits one panel. It writes its share of a row's or a column's sum to `partials`, which
`add_partials` adds in a fixed order. Products use the GPU's matrix units, in TF32 where it has
them. That rounds less than the bfloat16 in which the factors are sent.

V is the number of vectors in a basis, padded to the constant `VECTORS`. The constant `UNIT` is a
number of elements that divides all addresses and widths, so that a thread can read them at once.
"""

import triton
import triton.language as tl

from hpctrain.compress.topk import matrices
from hpctrain.compress.topk.fused import lookup, tables

PANEL_ROWS = tl.constexpr(tables.PANEL_ROWS)
PANEL_COLUMNS = tl.constexpr(tables.PANEL_COLUMNS)
STRIP_ROWS = tl.constexpr(tables.STRIP_ROWS)
SUM_BLOCK = tl.constexpr(tables.SUM_BLOCK)
SUMMANDS = tl.constexpr(8)
LINES = tl.constexpr(4096)
"""The partial sums, and the rows or columns, that are read at a time."""
MIN_SQUARE = tl.constexpr(matrices.MIN_SQUARE)
MAX_SQUARE = tl.constexpr(matrices.MAX_SQUARE)
TABLE_FLOOR = tl.constexpr(matrices.TABLE_FLOOR)
TABLE_OF_ROWS = tl.constexpr(matrices.ROWS)
TABLE_OF_COLUMNS = tl.constexpr(matrices.COLUMNS)


@triton.jit
def _find_panel(table, n_matrices, UNIT: tl.constexpr):
    """Return this program's matrix with its shape, and its panel's numbers down and across."""
    program = tl.program_id(0).to(tl.int64)
    number = lookup.find_last_at_most(table, lookup.PANELLED_END, n_matrices, program)
    matrix = table + number * lookup.PANELLED_END
    width = tl.multiple_of(tl.load(matrix + lookup.WIDTH), UNIT)
    panel = program - tl.load(matrix)
    n_across = tl.cdiv(width, PANEL_COLUMNS)
    return matrix, tl.load(matrix + lookup.HEIGHT), width, panel // n_across, panel % n_across


@triton.jit
def _to_pointers(address, UNIT: tl.constexpr):
    """Return an address as pointers to int16 and to float32.

    Triton 3.0 and 3.1 cannot take a pointer's type from an argument.
    """
    to_halves = tl.multiple_of(address.to(tl.pointer_type(tl.int16)), 2 * UNIT)
    to_floats = tl.multiple_of(address.to(tl.pointer_type(tl.float32)), 4 * UNIT)
    return to_halves, to_floats


@triton.jit
def _load(address, is_half, offsets, mask, UNIT: tl.constexpr):
    """Return float32 or bfloat16 elements as float32."""
    to_halves, to_floats = _to_pointers(address, UNIT)
    if is_half != 0:
        halves = tl.load(to_halves + offsets, mask, 0)
        values = (halves.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    else:
        values = tl.load(to_floats + offsets, mask, 0.0)
    return values


@triton.jit
def _store(address, is_half, offsets, values, mask, UNIT: tl.constexpr):
    """Write elements as float32, or rounded to the nearest bfloat16."""
    to_halves, to_floats = _to_pointers(address, UNIT)
    if is_half != 0:
        bits = values.to(tl.int32, bitcast=True)
        rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16  # ties go to the even neighbor
        halves = tl.where(values == values, rounded, 0x7FC0).to(tl.int16)
        tl.store(to_halves + offsets, halves, mask)
    else:
        tl.store(to_floats + offsets, values, mask)


@triton.jit
def locate_vectors(rank, length, places, VECTORS: tl.constexpr):
    """Return the (V, places) offsets of some elements in `rank` vectors, and which ones exist."""
    vectors = tl.arange(0, VECTORS)[:, None]
    return vectors * length + places[None, :], (vectors < rank) & (places[None, :] < length)


@triton.jit(do_not_specialize=["n_matrices"])
def project(table, n_matrices, bases, partials, VECTORS: tl.constexpr, UNIT: tl.constexpr):
    """Write each panel's share of the products G Q and Gᵀ P."""
    matrix, height, width, down, across = _find_panel(table, n_matrices, UNIT)
    source = tl.load(matrix + lookup.SOURCE)
    is_half = tl.load(matrix + lookup.SOURCE_IS_HALF)
    rank = tl.load(matrix + lookup.RANK)
    left_bases = bases + tl.load(matrix + lookup.LEFT)
    row_partials = partials + tl.load(matrix + lookup.ROW_PARTIALS) + across * rank * height
    columns = across * PANEL_COLUMNS + tl.arange(0, PANEL_COLUMNS)
    in_right, has_right = locate_vectors(rank, width, columns, VECTORS)
    q = tl.load(bases + tl.load(matrix + lookup.RIGHT) + in_right, has_right, 0.0)
    b = tl.zeros((VECTORS, PANEL_COLUMNS), tl.float32)
    for top in range(down * PANEL_ROWS, tl.minimum((down + 1) * PANEL_ROWS, height), STRIP_ROWS):
        rows = top + tl.arange(0, STRIP_ROWS)
        exists = (rows[:, None] < height) & (columns[None, :] < width)
        strip = _load(source, is_half, rows[:, None] * width + columns[None, :], exists, UNIT)
        in_left, has_left = locate_vectors(rank, height, rows, VECTORS)
        b = tl.dot(tl.load(left_bases + in_left, has_left, 0.0), strip, b)
        tl.store(row_partials + in_left, tl.dot(q, tl.trans(strip)), has_left)
    column_partials = partials + tl.load(matrix + lookup.COLUMN_PARTIALS) + down * rank * width
    tl.store(column_partials + in_right, b, has_right)


@triton.jit(do_not_specialize=["n_sums"])
def add_partials(table, n_sums, partials, sums, scale):
    """Write the sums that a table of `PartialSum` describes, times `scale`."""
    program = tl.program_id(0).to(tl.int64)
    number = lookup.find_last_at_most(table, lookup.PARTIAL_SUM_END, n_sums, program)
    entry = table + number * lookup.PARTIAL_SUM_END
    length = tl.load(entry + lookup.LENGTH)
    n_summands = tl.load(entry + lookup.SUMMANDS)
    places = (program - tl.load(entry)) * SUM_BLOCK + tl.arange(0, SUM_BLOCK)
    first = partials + tl.load(entry + lookup.SUMMANDS_START) + places[None, :]
    total = tl.zeros((SUMMANDS, SUM_BLOCK), tl.float32)
    for batch in range(0, n_summands, SUMMANDS):
        summands = batch + tl.arange(0, SUMMANDS)[:, None]
        exists = (summands < n_summands) & (places[None, :] < length)
        total += tl.load(first + summands * length, exists, 0.0)
    result = tl.div_rn(tl.sum(total, 0), tl.load(entry + lookup.DIVISOR).to(tl.float32)) * scale
    tl.store(sums + tl.load(entry + lookup.SUM_START) + places, result, places < length)


@triton.jit(do_not_specialize=["n_matrices", "keeps_marks"])
def move(
    table,
    n_matrices,
    scale,
    sign,
    bases,
    factors,
    is_fitted,
    partials,
    marks,
    keeps_marks,
    VECTORS: tl.constexpr,
    DESCRIBES: tl.constexpr,
    UNIT: tl.constexpr,
):
    """Write each matrix times `scale`, plus `sign` times its low-rank part, to its target.

    With `DESCRIBES`, a matrix that has lines also gets its marks, and its panels' sums: the squares
    and then the counts of the rows, and the squares of the columns.
    """
    matrix, height, width, down, across = _find_panel(table, n_matrices, UNIT)
    source = tl.load(matrix + lookup.SOURCE)
    target = tl.load(matrix + lookup.TARGET)
    source_is_half = tl.load(matrix + lookup.SOURCE_IS_HALF)
    target_is_half = tl.load(matrix + lookup.TARGET_IS_HALF)
    rank = tl.load(matrix + lookup.RANK)
    has_part = tl.load(is_fitted + tl.load(matrix + lookup.NUMBER), rank > 0, 0.0) != 0
    is_described = tl.load(matrix + lookup.LINES) >= 0
    left = tl.load(matrix + lookup.LEFT)
    right = tl.load(matrix + lookup.RIGHT)
    columns = across * PANEL_COLUMNS + tl.arange(0, PANEL_COLUMNS)
    in_right, has_right = locate_vectors(rank, width, columns, VECTORS)
    q = tl.load(bases + right + in_right, has_right, 0.0)
    b = tl.load(factors + right + in_right, has_right, 0.0)
    column_squares = tl.zeros((PANEL_COLUMNS,), tl.float32)
    for top in range(down * PANEL_ROWS, tl.minimum((down + 1) * PANEL_ROWS, height), STRIP_ROWS):
        rows = top + tl.arange(0, STRIP_ROWS)
        offsets = rows[:, None] * width + columns[None, :]
        exists = (rows[:, None] < height) & (columns[None, :] < width)
        strip = _load(source, source_is_half, offsets, exists, UNIT) * scale
        if DESCRIBES:  # noqa: SIM102 - this condition is known at compile time
            if is_described:
                squares = strip * strip
                is_received = (strip != 0).to(tl.int32)
                column_squares += tl.sum(squares, 0)
                row_sums = partials + tl.load(matrix + lookup.ROW_PARTIALS) + across * height + rows
                tl.store(row_sums, tl.sum(squares, 1), rows < height)
                row_counts = row_sums + tl.cdiv(width, PANEL_COLUMNS) * height
                tl.store(row_counts, tl.sum(is_received, 1).to(tl.float32), rows < height)
                words = marks + tl.load(matrix + lookup.MARKS) + top // STRIP_ROWS * width + columns
                marked = tl.sum(is_received << tl.arange(0, STRIP_ROWS)[:, None], 0)
                marked |= tl.load(words, (columns < width) & (keeps_marks != 0), 0)
                tl.store(words, marked, columns < width)
        if has_part:
            in_left, has_left = locate_vectors(rank, height, rows, VECTORS)
            a = tl.load(factors + left + in_left, has_left, 0.0)
            p = tl.load(bases + left + in_left, has_left, 0.0)
            strip += tl.dot(tl.trans(p), b, tl.dot(tl.trans(a), q)) * sign
        if has_part | (source != target) | (scale != 1.0):
            _store(target, target_is_half, offsets, strip, exists, UNIT)
    if DESCRIBES:
        column_sums = partials + tl.load(matrix + lookup.COLUMN_PARTIALS) + down * width + columns
        tl.store(column_sums, column_squares, (columns < width) & is_described)


@triton.jit(do_not_specialize=["n_matrices", "counts", "divisor", "found_inf"])
def add_overdue(table, n_matrices, counts, marks, settings, sign, divisor, found_inf):
    """Add `sign` times the overdue share of the marked elements of gradients to their moments.

    The gradients are divided by the scalar `divisor`. Nothing is added unless `found_inf` is zero.
    `settings` has each matrix's `min_rate`, `beta` and `maximize`, as in `Overdue`.

    Unlike GPUs may run this for one model. So it avoids `/`, whose rounding is up to the GPU.
    """
    matrix, height, width, down, across = _find_panel(table, n_matrices, 1)
    gradient = tl.load(matrix + lookup.SOURCE)
    moment = tl.load(matrix + lookup.TARGET)
    gradient_is_half = tl.load(matrix + lookup.SOURCE_IS_HALF)
    moment_is_half = tl.load(matrix + lookup.TARGET_IS_HALF)
    own_settings = settings + 3 * tl.load(matrix + lookup.NUMBER)
    min_rate = tl.load(own_settings)
    beta = tl.load(own_settings + 1)
    factor = tl.div_rn(tl.where(tl.load(own_settings + 2) != 0, -sign, sign), tl.load(divisor))
    columns = across * PANEL_COLUMNS + tl.arange(0, PANEL_COLUMNS)
    has_marks = columns < tl.where(tl.load(found_inf) == 0, width, 0)
    for top in range(down * PANEL_ROWS, tl.minimum((down + 1) * PANEL_ROWS, height), STRIP_ROWS):
        rows = top + tl.arange(0, STRIP_ROWS)
        words = marks + tl.load(matrix + lookup.MARKS) + top // STRIP_ROWS * width + columns
        marked = tl.load(words, has_marks, 0)
        is_received = ((marked[None, :] >> tl.arange(0, STRIP_ROWS)[:, None]) & 1) != 0
        # This is the formula of `overdue_shares`.
        others = tl.load(counts + tl.load(matrix + lookup.LINES) + rows, rows < height, 0.0) - 1.0
        rates = tl.maximum(tl.div_rn(others, tl.maximum(width - 1, 1).to(tl.float32)), min_rate)
        shares = (1.0 - tl.div_rn(rates, 1.0 - (1.0 - rates) * beta)) * factor
        offsets = rows[:, None] * width + columns[None, :]
        overdue = _load(gradient, gradient_is_half, offsets, is_received, 1) * shares[:, None]
        moved = _load(moment, moment_is_half, offsets, is_received, 1) + overdue
        _store(moment, moment_is_half, offsets, moved, is_received, 1)


@triton.jit
def _mean_square(squares, length):
    total = tl.zeros((LINES,), tl.float32)
    for first in range(0, length, LINES):
        places = first + tl.arange(0, LINES)
        total += tl.load(squares + places, places < length, -MIN_SQUARE) + MIN_SQUARE
    return tl.sum(total) / length.to(tl.float32)


@triton.jit
def weigh_lines(table, kinds, squares, weights):
    """Run `MatrixKernels.weigh_lines` for one matrix of `Matrices.table_4M`."""
    column = table + tl.program_id(0)
    first = tl.load(column + tl.num_programs(0))
    height = tl.load(column + 2 * tl.num_programs(0))
    width = tl.load(column + 3 * tl.num_programs(0))
    kind = tl.load(kinds + tl.program_id(0))
    row_mean = _mean_square(squares + first, height)
    row_floor = tl.where(kind == TABLE_OF_ROWS, TABLE_FLOOR, 0.0)
    column_floor = TABLE_FLOOR * _mean_square(squares + first + height, width)
    column_floor = tl.where(kind == TABLE_OF_COLUMNS, column_floor, 0.0)
    for start in range(0, height + width, LINES):
        places = start + tl.arange(0, LINES)
        exists = places < height + width
        floored = tl.load(squares + first + places, exists, 1.0) + MIN_SQUARE
        relative = tl.maximum(floored / row_mean, row_floor)
        floored = tl.where(places < height, relative, tl.maximum(floored, column_floor))
        tl.store(weights + first + places, tl.rsqrt(tl.maximum(floored, 1.0 / MAX_SQUARE)), exists)
