"""Triton kernels that accumulate a shard, and find the exact thresholds of a selection.

An element's key holds the bits of its weighted magnitude above those of its inverted index. So keys
are distinct, and ties go to the lowest indices. A selection keeps the keys from a threshold on.

    1. `estimate_bound`       takes a magnitude from a sample, which a few more than k reach
    2. `collect_candidates`   reads the vector once, and stores the keys from that bound on
                              It runs again without a bound if the sample has misled.
    3. `count_in_bins`        narrows a range of keys around the threshold, in several rounds

The sample affects only the speed. Each row has a search for the keys that fit into its message. A
sender's rows have one more search together, for the k largest of the shard. A search's record in
`work` holds the words below, the range that each round has counted, and three histograms. A round
reads the last one's histogram, fills its own, and zeros the next one's.
"""

import triton
import triton.language as tl

from hpctrain.compress.topk.fused import lookup, tables

TILE = tl.constexpr(tables.TILE)
TILES_PER_SCAN = tl.constexpr(tables.TILES_PER_SCAN)
TILES_PER_GROUP = tl.constexpr(tables.TILES_PER_GROUP)
SAMPLES = tl.constexpr(tables.SAMPLES)
SEARCH_WORDS = tl.constexpr(tables.SEARCH_WORDS)
BIN_BITS = tl.constexpr(tables.BIN_BITS)
BINS = tl.constexpr(1 << tables.BIN_BITS)
SLOTS = tl.constexpr(32)
"""The candidates of each tile that are visited at a time."""

BOUND = tl.constexpr(0)
N_CANDIDATES = tl.constexpr(1)
THRESHOLD = tl.constexpr(2)
LARGEST = tl.constexpr(3)
INVERTED_LEAST = tl.constexpr(4)
"""The last two describe the magnitudes in a row's message."""
RANGES = tl.constexpr(8)
HISTOGRAMS = tl.constexpr(64)


@triton.jit(do_not_specialize=["acc", "gradient", "parameters", "n", "terms"])
def accumulate(
    acc,
    gradient,
    parameters,
    velocity,
    next_velocity,
    residual,
    n: tl.int64,
    terms,
    clip,
    weight_decay,
    momentum,
    lr,
    decay,
):
    """Run `AccumulatorTerms.compute`. `terms` has a bit for each vector, and one for Nesterov."""
    indices = tl.program_id(0).to(tl.int64) * TILE + tl.arange(0, TILE)
    exists = indices < n
    earlier = tl.load(residual + indices, exists & ((terms & 4) != 0), 0.0)
    direction = tl.load(gradient + indices, exists) * clip
    if (terms & 1) != 0:
        direction += tl.load(parameters + indices, exists) * weight_decay
    if (terms & 2) != 0:
        moved = tl.load(velocity + indices, exists) * momentum + direction
        tl.store(next_velocity + indices, moved, exists)
        direction = tl.where((terms & 8) != 0, direction + moved * momentum, moved)
    tl.store(acc + indices, direction * lr + earlier * decay, exists)


@triton.jit
def find_leading_search(plan, work, row):
    """Return the record of the search that sets a row's candidates, and how many keys it wants."""
    shared_k = tl.load(plan + lookup.SHARED_K)
    search = tl.where(shared_k > 0, tl.load(plan + lookup.N_PARTS), row)
    wanted = tl.where(shared_k > 0, shared_k, tl.load(plan + lookup.CAPACITY))
    return work + search * SEARCH_WORDS, wanted


@triton.jit(do_not_specialize=["vector"])
def estimate_bound(vector, lines, matrices, plan, work):
    """Set the bound of a row's search, or with one program, that of the shared search."""
    row = tl.program_id(0).to(tl.int64)
    n = tl.load(plan + lookup.N)
    is_shared = tl.load(plan + lookup.SHARED_K) > 0
    length = tl.where(is_shared, n, tl.load(plan + lookup.PART_LENGTH))
    # Each of equal strata gives one element, at a hashed offset: a stride would miss columns.
    strata = tl.arange(0, SAMPLES).to(tl.int64)
    offsets = (((strata * strata * 40503 + strata * 25173) & 0xFFFF) * length) >> 16
    positions = (strata * length + offsets) // SAMPLES
    part, _ = lookup.find_part(plan, row)
    indices = tl.where(is_shared, positions, lookup.to_indices(plan, part, positions))
    exists = indices < n
    values = tl.load(vector + lookup.to_addresses(plan, row, positions, indices), exists, 0.0)
    weights = lookup.weights_at(plan, lines, matrices, indices, exists)
    magnitudes = lookup.magnitude_bits(values * weights)

    hits = tl.load(plan + lookup.SAMPLE_HITS)
    bound = tl.zeros((), tl.int32)
    for lower_bits in range(15):
        trial = bound | (0x40000000 >> lower_bits)
        bound = tl.where(tl.sum((magnitudes >= trial).to(tl.int32)) >= hits, trial, bound)
    record, _ = find_leading_search(plan, work, row)
    tl.store(record + BOUND, tl.maximum(bound, 1))  # zeros are never selected


@triton.jit
def _weigh_tile(plan, lines, matrices, first_index, distances):
    """Return `weights_at` of a tile, matrix after matrix, and so mostly in 32-bit arithmetic."""
    weights = tl.full((TILE,), 1.0, tl.float32)
    last = lookup.to_indices(plan, 0, tl.full((), TILE - 1, tl.int64))
    stop = tl.minimum(last + 1, tl.load(plan + lookup.N) - first_index)
    done = tl.where(tl.load(plan + lookup.N_MATRICES) > 0, 0, stop)
    while done < stop:
        offset, first, height, width = lookup.find_matrix(plan, matrices, first_index + done)
        end = tl.minimum(done + height * width - offset, stop)
        is_inside = (distances >= done.to(tl.int32)) & (distances < end.to(tl.int32))
        first_row = offset // width
        from_row = (offset - first_row * width - done).to(tl.uint32) + distances.to(tl.uint32)
        rows = from_row // width.to(tl.uint32)
        columns = from_row - rows * width.to(tl.uint32)
        of_rows = tl.load(lines + first + first_row + rows, is_inside)
        of_columns = tl.load(lines + first + height + columns.to(tl.int64), is_inside)
        weights = tl.where(is_inside, of_rows * of_columns, weights)
        done = end
    return weights


@triton.jit
def _find_keys(keys, tiles):
    """Return the room of this row's tiles. Those that only fill a group lie beyond the end."""
    return keys + (tiles * tl.num_programs(1) + tl.program_id(1)) * TILE


@triton.jit(do_not_specialize=["vector", "is_retry"])
def collect_candidates(vector, lines, matrices, plan, work, keys, counts, is_retry):
    """Write each tile's candidates to the start of its room in `keys`, by ascending index."""
    row = tl.program_id(1).to(tl.int64)
    record, wanted = find_leading_search(plan, work, row)
    bound = tl.load(record + BOUND).to(tl.int32)
    n_scanned = tl.full((), TILES_PER_SCAN, tl.int32)
    if is_retry != 0:
        has_misled = (tl.load(record + N_CANDIDATES) < wanted) & (bound > 1)
        n_scanned = tl.where(has_misled, n_scanned, 0)
        bound = tl.full((), 1, tl.int32)

    part, _ = lookup.find_part(plan, row)
    index_bits = tl.load(plan + lookup.INDEX_BITS)
    n = tl.load(plan + lookup.N)
    within = tl.arange(0, TILE)
    # A tile begins with a block, so its indices have the same distances in every tile.
    distances = lookup.to_indices(plan, 0, within.to(tl.int64)).to(tl.int32)
    offsets = tl.where(tl.load(plan + lookup.IS_PACKED) != 0, within, distances)
    total = tl.zeros((), tl.int32)
    for step in range(n_scanned):
        tile = tl.program_id(0).to(tl.int64) * TILES_PER_SCAN + step
        place = row * tl.load(plan + lookup.N_TILES) + tile
        first_index = lookup.to_indices(plan, part, tile * TILE)
        count = tl.zeros((), tl.int32)
        if first_index < n:
            exists = distances < tl.minimum(n - first_index, 0x7FFFFFFF).to(tl.int32)
            first = vector + lookup.to_addresses(plan, row, tile * TILE, first_index)
            values = tl.load(first + offsets, exists, 0.0)
            weights = _weigh_tile(plan, lines, matrices, first_index, distances)
            magnitudes = lookup.magnitude_bits(values * weights)
            is_candidate = (magnitudes >= bound) & exists
            ends = tl.cumsum(is_candidate.to(tl.int32), 0)
            found = ((magnitudes.to(tl.int64) + 1) << index_bits) - 1 - first_index - distances
            tl.store(_find_keys(keys, tile) + (ends - 1), found, is_candidate)
            count = tl.max(ends)
        tl.store(counts + place, count)
        total += count
    if is_retry == 0:
        tl.atomic_add(record + N_CANDIDATES, total.to(tl.int64), sem="relaxed")


@triton.jit
def narrow_range(plan, work, record, wanted, round):
    """Return the keys among which a search goes on, given the histograms of the earlier rounds.

    Returns:
        The least key, the largest distance from it, the binary logarithm of a bin's width, and how
        many of these keys are wanted. If that is 0, the least key is the threshold.
    """
    if round == 0:
        leading, n_needed = find_leading_search(plan, work, tl.program_id(1).to(tl.int64))
        has_misled = tl.load(leading + N_CANDIDATES) < n_needed
        index_bits = tl.load(plan + lookup.INDEX_BITS)
        low = tl.where(has_misled, 1, tl.load(leading + BOUND)) << index_bits
        span = (tl.full((), 0x7FFFFFFFFFFFFFFF, tl.int64) >> (32 - index_bits)) - low
        # The threshold is mostly near the bound. The last bin takes all from two doublings on.
        shift = index_bits + (24 - BIN_BITS)
    else:
        counted = record + RANGES + 4 * (round - 1)
        low = tl.load(counted)
        span = tl.load(counted + 1)
        shift = tl.load(counted + 2)
        wanted = tl.load(counted + 3)
        if wanted > 0:
            descending = -tl.arange(0, BINS) + (BINS - 1)
            counts = tl.load(_find_histogram(record, round - 1) + descending).to(tl.uint32)
            from_top = tl.cumsum(counts, 0)
            is_above = from_top < wanted.to(tl.uint32)
            chosen = tl.sum((~is_above).to(tl.int32)).to(tl.int64) - 1
            if chosen < 0:  # there are fewer keys than wanted, so all are selected
                wanted *= 0
            else:
                wanted -= tl.max(tl.where(is_above, from_top, 0).to(tl.int64))
                in_bin = tl.load(_find_histogram(record, round - 1) + chosen).to(tl.uint32)
                wanted = tl.where(wanted == in_bin.to(tl.int64), 0, wanted)
                low += chosen << shift
                span -= chosen << shift
                if chosen < BINS - 1:
                    span = tl.minimum(span, (tl.full((), 1, tl.int64) << shift) - 1)
                shift = tl.sum(((span >> tl.arange(0, 64).to(tl.int64)) >= BINS).to(tl.int64))
    return low, span, shift, wanted


@triton.jit
def _find_histogram(record, round):
    return (record + HISTOGRAMS).to(tl.pointer_type(tl.int32)) + round % 3 * BINS


@triton.jit
def find_candidates(plan, keys, counts):
    """Return this program's (tiles,) places, their counts, and (tiles, SLOTS) pointers to keys."""
    tiles = tl.program_id(0).to(tl.int64) * TILES_PER_GROUP + tl.arange(0, TILES_PER_GROUP)
    places = tl.program_id(1) * tl.load(plan + lookup.N_TILES) + tiles
    pointers = _find_keys(keys, tiles)[:, None] + tl.arange(0, SLOTS)[None, :]
    return places, tl.load(counts + places), pointers


@triton.jit
def load_keys(pointers, n_keys, first_slot):
    """Return the keys from a slot on. An empty slot gives 0, which is below any threshold."""
    exists = (first_slot + tl.arange(0, SLOTS))[None, :] < n_keys[:, None]
    return tl.load(pointers + first_slot, exists, 0)


@triton.jit
def _count_for_search(plan, work, record, wanted, keys, counts, round):
    low, span, shift, wanted = narrow_range(plan, work, record, wanted, round)
    if tl.program_id(0) == 0:  # all programs have found the same
        counted = record + RANGES + 4 * round
        tl.store(counted, low)
        tl.store(counted + 1, span)
        tl.store(counted + 2, shift)
        tl.store(counted + 3, wanted)
        tl.store(_find_histogram(record, round + 1) + tl.arange(0, BINS), 0, wanted > 0)
    if wanted > 0:
        histogram = _find_histogram(record, round)
        _, n_keys, pointers = find_candidates(plan, keys, counts)
        in_last_bin = tl.zeros((TILES_PER_GROUP, SLOTS), tl.int32)
        for first_slot in range(0, tl.max(n_keys), SLOTS):
            distances = load_keys(pointers, n_keys, first_slot) - low
            is_inside = (distances >= 0) & (distances <= span)
            bins = distances >> shift
            # The last bin may take most keys, whose atomics would wait for each other.
            in_last_bin += (is_inside & (bins >= BINS - 1)).to(tl.int32)
            tl.atomic_add(histogram + bins, 1, is_inside & (bins < BINS - 1), sem="relaxed")
        n_last = tl.sum(in_last_bin)
        if n_last > 0:
            tl.atomic_add(histogram + (BINS - 1), n_last, sem="relaxed")


@triton.jit(do_not_specialize=["round"])
def count_in_bins(plan, work, keys, counts, round):
    """Run one round of a row's search, and of the shared one."""
    row = tl.program_id(1).to(tl.int64)
    capacity = tl.load(plan + lookup.CAPACITY)
    _count_for_search(plan, work, work + row * SEARCH_WORDS, capacity, keys, counts, round)
    if tl.load(plan + lookup.SHARED_K) > 0:
        record, wanted = find_leading_search(plan, work, row)
        _count_for_search(plan, work, record, wanted, keys, counts, round)
