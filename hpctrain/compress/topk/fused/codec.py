"""Triton kernels that write selected elements into messages, and that add messages to a vector.

They write the bytes of `BatchedSparseCodec`, for the indices "block16" and "elias_fano", and the
values "float16" and "log4". Neighboring fields of a zeroed message are set by an atomic OR.

The second axis of a grid counts rows or messages.
"""

import triton
import triton.language as tl

from hpctrain.compress.topk import compact_formats, sparse_codec
from hpctrain.compress.topk.fused import lookup, select, tables

COUNT_WORD = tl.constexpr(sparse_codec.COUNT_WORD)
FINITE_WORD = tl.constexpr(sparse_codec.FINITE_WORD)
SCALE_WORD = tl.constexpr(sparse_codec.SCALE_WORD)
BLOCK_BITS = tl.constexpr(sparse_codec.BLOCK_BITS)
CODE_MASK = tl.constexpr(compact_formats.CODE_MASK)
MAX_LEVEL_WIDTH = tl.constexpr(compact_formats.MAX_LEVEL_WIDTH)
TOP_LEVEL = tl.constexpr(compact_formats.TOP_LEVEL)
SIGN_BIT = tl.constexpr(compact_formats.SIGN_BIT)
MIN_NORMAL_BITS = tl.constexpr(compact_formats.MIN_NORMAL_BITS)
INFINITY_BITS = tl.constexpr(0x7F800000)
SEGMENT = tl.constexpr(tables.BITMAP_SEGMENT)
RANGE = tl.constexpr(tables.RANGE)
TILE = tl.constexpr(tables.TILE)
ENTRIES = tl.constexpr(256)
SEARCHES = tl.constexpr(16)
"""The entries that are added at a time, and the messages that are searched at a time."""


@triton.jit
def _find_message(plan, messages, number):
    """Return pointers to a message's bytes and to its 32-bit words."""
    message = messages + number * tl.load(plan + lookup.N_BYTES)
    return message, message.to(tl.pointer_type(tl.int32))


@triton.jit
def _level_width(scale):
    return tl.minimum((((scale >> 16) - (scale & CODE_MASK)) >> 3) + 1, MAX_LEVEL_WIDTH)


@triton.jit
def _decode_values(plan, codes, scale):
    """Return the values that int32 codes stand for, given the header's scale word."""
    if tl.load(plan + lookup.IS_LOG4) != 0:
        half_width = _level_width(scale) << 15
        levels = codes & TOP_LEVEL
        bits = (((scale >> 16) + 1) << 16) - (15 - 2 * levels) * half_width
        bits = tl.where(levels == 0, ((scale & CODE_MASK) << 16) + half_width, bits)
        values = tl.where(bits >= MIN_NORMAL_BITS, bits, 0).to(tl.float32, bitcast=True)
        values = tl.where(codes >= SIGN_BIT, -values, values)
    else:
        halves = codes.to(tl.int16).to(tl.float16, bitcast=True)
        values = halves.to(tl.float32) * scale.to(tl.float32, bitcast=True)
    return values


@triton.jit
def _encode_values(plan, values, scale):
    """Return the int32 codes of values: 4 bits for "log4", and otherwise 16."""
    if tl.load(plan + lookup.IS_LOG4) != 0:
        below_top = ((scale >> 16) - (lookup.magnitude_bits(values) >> 16)) // _level_width(scale)
        codes = tl.maximum(-below_top + TOP_LEVEL, 0) + tl.where(values < 0, SIGN_BIT, 0)
    else:
        halves = tl.div_rn(values, scale.to(tl.float32, bitcast=True)).to(tl.float16)
        codes = halves.to(tl.int16, bitcast=True).to(tl.int32) & 0xFFFF
    return codes


@triton.jit
def _locate_keys(plan, row, keys):
    """Return the indices of keys, their positions in the part, and their places in the vector."""
    index_mask = (tl.full((), 1, tl.int64) << tl.load(plan + lookup.INDEX_BITS)) - 1
    indices = index_mask - (keys & index_mask)
    bits = tl.load(plan + lookup.BLOCK_BITS)
    blocks = (indices >> bits).to(tl.uint32) // tl.load(plan + lookup.N_PARTS).to(tl.uint32)
    positions = (blocks.to(tl.int64) << bits) + (indices - ((indices >> bits) << bits))
    return indices, positions, lookup.to_addresses(plan, row, positions, indices)


@triton.jit
def _find_group_counts(plan, counts):
    """Return where the selected elements are counted: by tile, and for this row by group."""
    n_tiles = tl.num_programs(1).to(tl.int64) * tl.load(plan + lookup.N_TILES)
    return counts + n_tiles, counts + 2 * n_tiles + tl.program_id(1) * tl.num_programs(0)


@triton.jit(do_not_specialize=["vector", "n_rounds"])
def count_selected(vector, plan, work, keys, counts, n_rounds):
    """Find a row's threshold, count the keys from it on, and note the range of their values."""
    row = tl.program_id(1).to(tl.int64)
    record = work + row * select.SEARCH_WORDS
    capacity = tl.load(plan + lookup.CAPACITY)
    threshold, _, _, _ = select.narrow_range(plan, work, record, capacity, n_rounds)
    if tl.load(plan + lookup.SHARED_K) > 0:
        shared, wanted = select.find_leading_search(plan, work, row)
        shared_threshold, _, _, _ = select.narrow_range(plan, work, shared, wanted, n_rounds)
        threshold = tl.maximum(threshold, shared_threshold)
    tl.store(record + select.THRESHOLD, threshold)

    tiles, n_keys, pointers = select.find_candidates(plan, keys, counts)
    n_selected = tl.zeros(pointers.shape, tl.int32)
    largest = tl.zeros(pointers.shape, tl.int32)
    inverted_least = tl.zeros(pointers.shape, tl.int32)
    sends_scores = tl.load(plan + lookup.WEIGHS_VALUES) != 0
    for first_slot in range(0, tl.max(n_keys), select.SLOTS):
        found = select.load_keys(pointers, n_keys, first_slot)
        is_selected = found >= threshold
        if sends_scores:
            magnitudes = (found >> tl.load(plan + lookup.INDEX_BITS)).to(tl.int32)
        else:
            _indices, _positions, addresses = _locate_keys(plan, row, found)
            magnitudes = lookup.magnitude_bits(tl.load(vector + addresses, is_selected, 0.0))
        n_selected += is_selected.to(tl.int32)
        largest = tl.maximum(largest, tl.where(is_selected, magnitudes, 0))
        inverted = tl.where(is_selected, (magnitudes >> 16) ^ CODE_MASK, 0)
        inverted_least = tl.maximum(inverted_least, inverted)
    by_tile, by_group = _find_group_counts(plan, counts)
    tl.store(by_tile + tiles, tl.sum(n_selected, 1))
    tl.store(by_group + tl.program_id(0), tl.sum(n_selected))
    tl.atomic_max(record + select.LARGEST, tl.max(largest).to(tl.int64), sem="relaxed")
    inverted_code = tl.max(inverted_least).to(tl.int64)
    tl.atomic_max(record + select.INVERTED_LEAST, inverted_code, sem="relaxed")


@triton.jit
def _choose_scale(plan, largest, inverted_least):
    """Return the header's scale word, given the bits of a message's largest magnitude."""
    least = tl.minimum(inverted_least ^ CODE_MASK, largest >> 16)
    power = (largest & INFINITY_BITS).to(tl.float32, bitcast=True) * 2.0**-14
    power_bits = tl.minimum(tl.maximum(power, 2.0**-120), 2.0**120).to(tl.int32, bitcast=True)
    is_log4 = tl.load(plan + lookup.IS_LOG4) != 0
    return tl.where(is_log4, least | ((largest >> 16) << 16), power_bits)


@triton.jit
def _put_fields(words, first_byte, places, n_bits, fields, mask):
    """Set fields of `n_bits` each, at these places of a section."""
    bits = 8 * first_byte + places * n_bits
    shifted = fields.to(tl.int32) << (bits & 31).to(tl.int32)
    tl.atomic_or(words + (bits >> 5), shifted, mask, sem="relaxed")


@triton.jit
def _put_positions(plan, words, places, positions, mask):
    n_planes = tl.load(plan + lookup.N_PLANES)
    high_start = tl.load(plan + lookup.HIGH_START)
    low_start = tl.load(plan + lookup.LOW_START)
    if n_planes < 0:
        tl.atomic_add(words + high_start // 4 + (positions >> BLOCK_BITS), 1, mask, sem="relaxed")
        _put_fields(words, low_start, places, 16, positions & 0xFFFF, mask)
    else:
        plane_bytes = (tl.load(plan + lookup.CAPACITY) + 1) // 2
        for plane in range(n_planes):
            nibbles = (positions >> (4 * plane)) & 15
            _put_fields(words, low_start + plane * plane_bytes, places, 4, nibbles, mask)
        ones = tl.full(places.shape, 1, tl.int32)
        _put_fields(words, high_start, (positions >> (4 * n_planes)) + places, 1, ones, mask)


@triton.jit(do_not_specialize=["vector", "masked", "masks"])
def write_messages(vector, masked, masks, lines, matrices, plan, work, keys, counts, messages):
    """Encode the selected elements, and subtract what they decode to. `masks` zeros `masked`."""
    row = tl.program_id(1).to(tl.int64)
    record = work + row * select.SEARCH_WORDS
    threshold = tl.load(record + select.THRESHOLD)
    largest = tl.load(record + select.LARGEST).to(tl.int32)
    scale = _choose_scale(plan, largest, tl.load(record + select.INVERTED_LEAST).to(tl.int32))
    _message, words = _find_message(plan, messages, row)
    value_bits = tl.where(tl.load(plan + lookup.IS_LOG4) != 0, 4, 16)

    tiles, n_keys, pointers = select.find_candidates(plan, keys, counts)
    by_tile, by_group = _find_group_counts(plan, counts)
    n_selected = tl.load(by_tile + tiles)
    ends = lookup.sum_first(by_group, tl.program_id(0)) + tl.cumsum(n_selected, 0)
    if tl.program_id(0) == tl.num_programs(0) - 1:
        tl.store(words + COUNT_WORD, tl.max(ends).to(tl.int32))
        tl.store(words + FINITE_WORD, (largest < INFINITY_BITS).to(tl.int32))
        tl.store(words + SCALE_WORD, scale)

    next_places = ends - n_selected
    for first_slot in range(0, tl.max(n_keys), select.SLOTS):
        found = select.load_keys(pointers, n_keys, first_slot)
        is_selected = found >= threshold
        places = next_places[:, None] + tl.cumsum(is_selected.to(tl.int32), 1) - 1
        next_places += tl.sum(is_selected.to(tl.int32), 1)
        indices, positions, addresses = _locate_keys(plan, row, found)
        values = tl.load(vector + addresses, is_selected, 0.0)
        weights = tl.full(values.shape, 1.0, tl.float32)
        if tl.load(plan + lookup.WEIGHS_VALUES) != 0:
            weights = lookup.weights_at(plan, lines, matrices, indices, is_selected)
        codes = _encode_values(plan, values * weights, scale)
        _put_positions(plan, words, places, positions, is_selected)
        value_start = tl.load(plan + lookup.VALUE_START)
        _put_fields(words, value_start, places, value_bits, codes, is_selected)
        sent = tl.div_rn(_decode_values(plan, codes, scale), weights)
        tl.store(vector + addresses, values - sent, is_selected)
        tl.store(masked + addresses, 0.0, is_selected & (masks != 0))


@triton.jit
def _read_nibbles(section, places, mask):
    pairs = tl.load(section + (places >> 1), mask, 0).to(tl.int32)
    return (pairs >> (4 * (places & 1)).to(tl.int32)) & 15


@triton.jit
def _read_halves(section, places, mask):
    return tl.load(section.to(tl.pointer_type(tl.int16)) + places, mask, 0).to(tl.int32) & 0xFFFF


@triton.jit
def _read_bitmap(plan, message):
    """Return the numbers of this program's bits in a message's bitmap, and those bits."""
    numbers = tl.program_id(0).to(tl.int64) * SEGMENT + tl.arange(0, SEGMENT)
    places = tl.load(plan + lookup.HIGH_START) + (numbers >> 3)
    octets = tl.load(message + places, places < tl.load(plan + lookup.LOW_START), 0)
    return numbers, (octets.to(tl.int32) >> (numbers & 7).to(tl.int32)) & 1


@triton.jit
def count_bitmap(plan, messages, counts):
    """Count the set bits in each segment of the bitmaps of "elias_fano"."""
    message, _words = _find_message(plan, messages, tl.program_id(1).to(tl.int64))
    _numbers, bits = _read_bitmap(plan, message)
    tl.store(counts + tl.program_id(1) * tl.num_programs(0) + tl.program_id(0), tl.sum(bits))


@triton.jit
def decode_positions(plan, messages, counts, positions):
    """Write the uint32 positions that one segment of a bitmap, or one block, of a message has."""
    number = tl.program_id(1).to(tl.int64)
    segment = tl.program_id(0)
    message, words = _find_message(plan, messages, number)
    capacity = tl.load(plan + lookup.CAPACITY)
    decoded = positions + number * capacity
    low_bits = message + tl.load(plan + lookup.LOW_START)
    n_planes = tl.load(plan + lookup.N_PLANES)
    if n_planes < 0:
        by_block = words + tl.load(plan + lookup.HIGH_START) // 4
        start = lookup.sum_first(by_block, segment)
        stop = tl.minimum(start + tl.load(by_block + segment), capacity)
        for first in range(start, stop, SEGMENT):
            entries = first + tl.arange(0, SEGMENT)
            offsets = _read_halves(low_bits, entries, entries < stop)
            tl.store(decoded + entries, (segment << BLOCK_BITS) | offsets, entries < stop)
    else:
        numbers, bits = _read_bitmap(plan, message)
        before = lookup.sum_first(counts + number * tl.num_programs(0), segment)
        places = before + tl.cumsum(bits, 0) - 1
        is_entry = (bits != 0) & (places < capacity)
        found = (numbers - places).to(tl.int32)
        for done in range(n_planes):
            plane = low_bits + (n_planes - 1 - done) * ((capacity + 1) // 2)
            found = (found << 4) | _read_nibbles(plane, places, is_entry)
        tl.store(decoded + places, found, is_entry)


@triton.jit
def _load_positions(pointers, mask):
    return tl.load(pointers, mask, 0).to(tl.int64) & 0xFFFFFFFF


@triton.jit
def _count_entries_below(plan, messages, positions, numbers, exists, limits):
    """Return how many entries of each of some messages lie below a position."""
    capacity = tl.load(plan + lookup.CAPACITY)
    headers = messages.to(tl.pointer_type(tl.int32)) + numbers * (
        tl.load(plan + lookup.N_BYTES) // 4
    )
    high = _load_positions(headers + COUNT_WORD, exists)
    low = high * 0
    widest = capacity
    while widest > 0:
        middle = (low + high) >> 1
        is_open = low < high
        is_below = _load_positions(positions + numbers * capacity + middle, is_open) < limits
        low = tl.where(is_open & is_below, middle + 1, low)
        high = tl.where(is_open & ~is_below, middle, high)
        widest >>= 1
    return low


@triton.jit(do_not_specialize=["vector", "earlier", "start_from"])
def add_messages(
    vector, earlier, start_from, decay, sign, lines, matrices, plan, messages, positions
):
    """Add `sign` times a row's messages to a range of its positions, one message after the other.

    With `start_from` 0, the range first becomes zero. With 1, it becomes `earlier` times `decay`.
    With 2, it stays as it is.
    """
    row = tl.program_id(1).to(tl.int64)
    start = tl.program_id(0).to(tl.int64) * RANGE
    part, shard_start = lookup.find_part(plan, row)
    n = tl.load(plan + lookup.N)
    is_packed = tl.load(plan + lookup.IS_PACKED) != 0
    within = tl.arange(0, TILE)
    distances = lookup.to_indices(plan, 0, within.to(tl.int64)).to(tl.int32)
    offsets = tl.where(is_packed, within, distances)
    for step in range(tl.where(start_from < 2, RANGE // TILE, 0)):
        tile_start = start + step * TILE
        first_index = lookup.to_indices(plan, part, tile_start)
        first = lookup.to_addresses(plan, row, tile_start, shard_start + first_index)
        # A packed row's padding is written too.
        room = tl.where(is_packed, tl.load(plan + lookup.PART_LENGTH) - tile_start, n - first_index)
        fits = offsets < tl.minimum(room, 0x7FFFFFFF).to(tl.int32)
        kept = tl.load(earlier + first + offsets, fits & (start_from == 1), 0.0)
        tl.store(vector + first + offsets, kept * decay, fits)

    n_summands = tl.load(plan + lookup.N_SUMMANDS)
    lanes = tl.arange(0, 2 * SEARCHES)
    for batch in range(0, n_summands, SEARCHES):
        # Two lanes find the first and the last entry that a message has in this range.
        summands = batch + lanes // 2
        numbers = row * n_summands + summands
        limits = start + lanes % 2 * RANGE
        edges = _count_entries_below(
            plan, messages, positions, numbers, summands < n_summands, limits
        )
        for summand in range(tl.minimum(n_summands - batch, SEARCHES)):
            first_entry = tl.sum(tl.where(lanes == 2 * summand, edges, 0))
            last_entry = tl.sum(tl.where(lanes == 2 * summand + 1, edges, 0))
            number = row * n_summands + batch + summand
            message, words = _find_message(plan, messages, number)
            section = message + tl.load(plan + lookup.VALUE_START)
            decoded = positions + number * tl.load(plan + lookup.CAPACITY)
            tl.debug_barrier()  # other threads have written these elements
            for block in range(first_entry, last_entry, ENTRIES):
                entries = block + tl.arange(0, ENTRIES)
                found = _load_positions(decoded + entries, entries < last_entry)
                indices = lookup.to_indices(plan, part, found)
                exists = (entries < last_entry) & (indices < n)
                if tl.load(plan + lookup.IS_LOG4) != 0:
                    codes = _read_nibbles(section, entries, exists)
                else:
                    codes = _read_halves(section, entries, exists)
                values = _decode_values(plan, codes, tl.load(words + SCALE_WORD))
                weights = lookup.weights_at(plan, lines, matrices, shard_start + indices, exists)
                targets = vector + lookup.to_addresses(plan, row, found, shard_start + indices)
                summed = tl.load(targets, exists) + tl.div_rn(values, weights) * sign
                tl.store(targets, summed, exists)
