"""numba kernels for messages with "elias_fano" indices and "log4" values (`compact_formats.py`).

Each kernel handles the messages [first, last). Message m has the entries [edges[m], edges[m + 1]).
`layout` holds the first byte of the bitmap, of the index planes and of the values, and then the
number of planes and the bytes of one. The caller has checked that the entries fit.
"""

from __future__ import annotations

import numpy as np
from numba import float32, int32, int64, types, uint8, uint32, uint64, void

from hpctrain.compress.kernel_cache import inlined, kernel
from hpctrain.compress.topk.compact_formats import (
    CODE_MASK,
    MAX_LEVEL_WIDTH,
    MIN_NORMAL_BITS,
    SIGN_BIT,
    TOP_LEVEL,
)
from hpctrain.compress.topk.select_numba import FLOATS, INTEGERS, magnitude_bits, trailing_zeros
from hpctrain.compress.topk.sparse_codec import FINITE_WORD, SCALE_WORD

_INFINITY_CODE = 0x7F80
_ENTRIES = types.Tuple((INTEGERS, INTEGERS, FLOATS))
_SIGNATURE = void(uint8[:, ::1], types.UniTuple(int64, 5), _ENTRIES, int64, int64)


@inlined
def _level_width(least, largest):  # type: ignore[no-untyped-def]
    return min(((largest - least) >> 3) + 1, MAX_LEVEL_WIDTH)


@inlined
def _pack_nibbles(nibbles_K, section_B):  # type: ignore[no-untyped-def]
    for i in range(len(nibbles_K) // 2):
        section_B[i] = nibbles_K[2 * i] | (nibbles_K[2 * i + 1] << 4)
    if len(nibbles_K) % 2:
        section_B[len(nibbles_K) // 2] = nibbles_K[-1]


@inlined
def _unpack_nibbles(section_B, nibbles_K):  # type: ignore[no-untyped-def]
    for i in range(len(nibbles_K) // 2):
        nibbles_K[2 * i] = section_B[i] & 15
        nibbles_K[2 * i + 1] = section_B[i] >> 4
    if len(nibbles_K) % 2:
        nibbles_K[-1] = section_B[len(nibbles_K) // 2] & 15


@inlined
def _look_up_values(nibbles_K, least, largest, values_K):  # type: ignore[no-untyped-def]
    half_width = _level_width(least, largest) << 15
    table = np.empty(2 * SIGN_BIT, np.float32)
    for level in range(SIGN_BIT):
        bits = ((largest + 1) << 16) - (15 - 2 * level) * half_width
        if level == 0:
            bits = (least << 16) + half_width
        table[level] = np.int32(bits if bits >= MIN_NORMAL_BITS else 0).view(np.float32)
        table[level + SIGN_BIT] = -table[level]
    for i in range(len(values_K)):
        values_K[i] = table[nibbles_K[i]]


@inlined
def _round_values(values_K, nibbles_K):  # type: ignore[no-untyped-def]
    """Write the values' levels and signs, and return the least and the largest code."""
    largest = int32(0)
    least = int32(CODE_MASK if len(values_K) else 0)
    for i in range(len(values_K)):
        code = int32(magnitude_bits(values_K[i]) >> 16)
        largest = max(largest, code)
        least = min(least, code)
    # Vector units cannot divide integers. The added half keeps this quotient away from whole
    # numbers by far more than its rounding error.
    inverse_width = float32(1.0 / _level_width(least, largest))
    for i in range(len(values_K)):
        distance = int32(largest - (magnitude_bits(values_K[i]) >> 16))
        below_top = int32((float32(distance) + float32(0.5)) * inverse_width)
        sign = SIGN_BIT if values_K[i] < 0.0 else 0
        nibbles_K[i] = max(int32(TOP_LEVEL - below_top), int32(0)) + sign
    return int64(least), int64(largest)


@kernel(_SIGNATURE)
def encode_messages(messages_MB, layout, entries, first, last):  # type: ignore[no-untyped-def]
    """Write the entries into zeroed messages, and round their values in place."""
    bitmap_start, planes_start, values_start, n_planes, plane_bytes = layout
    edges, all_positions, all_values = entries
    for m in range(first, last):
        message = messages_MB[m]
        positions_K = all_positions[edges[m] : edges[m + 1]]
        values_K = all_values[edges[m] : edges[m + 1]]
        nibbles_K = np.empty(len(values_K), np.uint8)
        for plane in range(n_planes):
            for i in range(len(positions_K)):
                nibbles_K[i] = (positions_K[i] >> (4 * plane)) & 15
            _pack_nibbles(nibbles_K, message[planes_start + plane * plane_bytes :])

        # The current word stays in a register, and is stored after each element without a branch.
        bitmap = message[bitmap_start:planes_start].view(np.uint64)
        word = uint64(0)
        word_index = uint64(0)
        for i in range(len(positions_K)):
            place = uint64((positions_K[i] >> (4 * n_planes)) + i)
            word = word if place >> uint64(6) == word_index else uint64(0)
            word |= uint64(1) << (place & uint64(63))
            word_index = place >> uint64(6)
            if word_index >= uint64(len(bitmap)):
                raise IndexError("an index of a sparse message lies outside the vector")
            bitmap[word_index] = word

        least, largest = _round_values(values_K, nibbles_K)
        _pack_nibbles(nibbles_K, message[values_start:])
        _look_up_values(nibbles_K, least, largest, values_K)
        header = message.view(np.uint32)
        header[SCALE_WORD] = uint32(least | (largest << 16))
        header[FINITE_WORD] = largest < _INFINITY_CODE


@kernel(_SIGNATURE)
def decode_messages(messages_MB, layout, entries, first, last):  # type: ignore[no-untyped-def]
    """Write the entries of validated messages."""
    bitmap_start, planes_start, values_start, n_planes, plane_bytes = layout
    edges, all_positions, all_values = entries
    for m in range(first, last):
        message = messages_MB[m]
        positions_K = all_positions[edges[m] : edges[m + 1]]
        bitmap = message[bitmap_start:planes_start].view(np.uint64)
        count = uint64(0)
        for word_index in range(len(bitmap)):
            word = bitmap[word_index]
            while word and count < uint64(len(positions_K)):
                positions_K[count] = 64 * word_index + trailing_zeros(word) - int64(count)
                count += uint64(1)
                word &= word - uint64(1)  # clears the lowest set bit
        if count < uint64(len(positions_K)):
            raise IndexError("a sparse message has fewer indices than its header says")

        nibbles_K = np.empty(len(positions_K), np.uint8)
        for plane in range(n_planes - 1, -1, -1):
            _unpack_nibbles(message[planes_start + plane * plane_bytes :], nibbles_K)
            for i in range(len(positions_K)):
                positions_K[i] = (positions_K[i] << 4) | nibbles_K[i]

        _unpack_nibbles(message[values_start:], nibbles_K)
        codes = int64(message.view(np.uint32)[SCALE_WORD])
        values_K = all_values[edges[m] : edges[m + 1]]
        _look_up_values(nibbles_K, codes & CODE_MASK, codes >> 16, values_K)
