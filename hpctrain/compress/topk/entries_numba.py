"""numba kernels that sort sparse entries by their owners and back, and look up their weights.

They serve `BlockCyclicPartition` and `SelectionWeights`, which have the same operations in NumPy.
A block has 2^bits elements, and block b belongs to part b modulo the number of parts.
"""

from __future__ import annotations

import numpy as np
from numba import float32, int64, types, uint32, uint64

from hpctrain.compress.kernel_cache import kernel

FLOATS, INDICES, INTEGERS = float32[::1], uint32[::1], int64[::1]


@kernel(types.Tuple((INTEGERS, INTEGERS, INTEGERS, FLOATS))(INDICES, FLOATS, int64, int64, int64))
def split_by_part(indices_K, values_K, n, bits, parts):  # type: ignore[no-untyped-def]
    """Sort ascending entries by part. Return (M,) counts, and the indices, positions and values."""
    n_blocks = ((n - 1) >> bits) + 1
    ends = np.zeros(n_blocks, np.int64)  # 0 for an empty block
    for entry in range(len(indices_K)):
        if indices_K[entry] >= n:
            raise IndexError("an index of a sparse message lies outside the vector")
        ends[uint64(indices_K[entry]) >> uint64(bits)] = entry + 1
    starts = np.zeros(n_blocks, np.int64)
    for block in range(1, n_blocks):
        starts[block] = max(starts[block - 1], ends[block - 1])

    counts_M = np.zeros(parts, np.int64)
    sorted_indices = np.empty(len(indices_K), np.int64)
    positions = np.empty(len(indices_K), np.int64)
    sorted_values = np.empty(len(indices_K), np.float32)
    place = uint64(0)
    for part in range(parts):
        for cycle, block in enumerate(range(part, n_blocks, parts)):
            skipped = (block - cycle) << bits  # the elements of other parts before this block
            first = uint64(starts[block])
            count = uint64(max(ends[block] - starts[block], 0))
            for i in range(count):
                index = int64(indices_K[first + i])
                sorted_indices[place + i] = index
                positions[place + i] = index - skipped
                sorted_values[place + i] = values_K[first + i]
            place += count
            counts_M[part] += int64(count)
    return counts_M, sorted_indices, positions, sorted_values


@kernel(types.Tuple((INTEGERS, FLOATS))(INTEGERS, INTEGERS, FLOATS, int64, int64))
def join_parts(edges, positions_K, values_K, n, bits):  # type: ignore[no-untyped-def]
    """Return the ascending indices, and the values, of the entries [edges[m], edges[m + 1])."""
    parts = len(edges) - 1
    cursors_M = edges[:-1].astype(np.uint64)
    indices = np.empty(edges[-1] - edges[0], np.int64)
    sorted_values = np.empty(len(indices), np.float32)
    place = uint64(0)
    for cycle in range(((n - 1) >> bits) // parts + 1):
        for part in range(parts):
            skipped = (cycle * (parts - 1) + part) << bits
            entry = cursors_M[part]
            while entry < uint64(edges[part + 1]) and positions_K[entry] >> bits == cycle:
                indices[place] = positions_K[entry] + skipped
                sorted_values[place] = values_K[entry]
                place += uint64(1)
                entry += uint64(1)
            cursors_M[part] = entry
    if place < uint64(len(indices)):
        raise IndexError("the indices of a sparse message do not ascend within the vector")
    return indices, sorted_values


@kernel(FLOATS(FLOATS, int64[:, ::1], types.UniTuple(int64, 3), INTEGERS))
def take_weights(factors_F, matrices_4M, span, positions_K):  # type: ignore[no-untyped-def]
    """Return the weights at positions of a strided range, given as (start, block, stride).

    It finds a row again only when a position leaves it, so ascending positions are fastest.
    """
    starts_M, firsts_M, heights_M, widths_M = matrices_4M
    start, block, stride = span
    weights_K = np.empty(len(positions_K), np.float32)
    matrix = 0
    entry = uint64(0)
    while entry < uint64(len(positions_K)):
        position = positions_K[entry]
        n_blocks = int64(uint64(position) // uint64(block))
        index = start + position + n_blocks * (stride - block)
        if not 0 <= index - starts_M[matrix] < heights_M[matrix] * widths_M[matrix]:
            matrix = max(np.searchsorted(starts_M, index, side="right") - 1, 0)
        width = widths_M[matrix]
        row = uint64(index - starts_M[matrix]) // uint64(width)
        if position < 0 or row >= uint64(heights_M[matrix]):
            raise IndexError("an index of a sparse message lies outside the vector")
        column = index - starts_M[matrix] - int64(row) * width
        row_factor = factors_F[uint64(firsts_M[matrix]) + row]
        first_factor = uint64(firsts_M[matrix] + heights_M[matrix] + column)
        # This many positions from here on lie in the same row and in the same block.
        length = uint64(min(width - column, (n_blocks + 1) * block - position))
        while entry < uint64(len(positions_K)):
            distance = uint64(positions_K[entry] - position)
            if distance >= length:
                break
            weights_K[entry] = row_factor * factors_F[first_factor + distance]
            entry += uint64(1)
    return weights_K
