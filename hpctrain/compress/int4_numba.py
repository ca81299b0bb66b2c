"""The numba form of `few_bits.write` and `add`. Importing this module compiles it, about a second.

Nothing is cached on disk, as in `scan_numba`. numba checks dtypes and contiguity against the
signatures, but no index: each kernel first checks the lengths of its arguments.
"""

from __future__ import annotations

import numpy as np
from numba import boolean, float32, int16, njit, uint8, void

from hpctrain.compress.int4_levels import CHUNK, CODE_BYTES, CUTS, LEAST_SHARE, MIDDLE, A, B

_CUTS, _LEAST = np.array(CUTS, np.float32), np.float32(LEAST_SHARE)
_MISMATCH = "the vector, the scales and the codes must have the same number of whole chunks"
_MIDDLE, _A, _B = np.float32(MIDDLE), np.float32(A), np.float32(B)


@njit(void(float32[::1], int16[::1], uint8[:, ::1]), nogil=True)
def write(x_N, scales_C, codes_CB):  # type: ignore[no-untyped-def]
    """As `few_bits.write`."""
    if len(x_N) != len(scales_C) * CHUNK or codes_CB.shape != (len(scales_C), CODE_BYTES):
        raise ValueError(_MISMATCH)
    words = x_N.view(np.int32)
    sums, size, at = np.empty(CHUNK, np.float32), np.empty(CODE_BYTES, np.float32), _CUTS.copy()
    sum_words, told = sums.view(np.int32), np.empty(1, np.float32)
    told_words = told.view(np.int32)
    for chunk in range(len(scales_C)):
        start = chunk * CHUNK
        count, largest = np.int32(0), np.int32(0)
        for i in range(CHUNK):
            # Magnitudes are in order as integers too, and those compare side by side.
            word = words[start + i] & np.int32(0x7FFFFFFF)
            largest = max(largest, word)
            count += np.int32(word != 0)
            sum_words[i] = word
        told_words[0] = largest
        least, half = told[0] * _LEAST, CHUNK // 2
        while half:
            for i in range(half):
                sums[i] += sums[i + half]
            half //= 2
        told[0] = max(sums[0] / np.float32(max(count, 1)), least)
        scales_C[chunk] = told_words[0] >> 16
        told_words[0] &= ~0xFFFF
        scale = told[0]
        for i in range(len(_CUTS)):
            at[i] = scale * _CUTS[i]
        code = codes_CB[chunk]
        for place in range(2):
            x = x_N[start + place * CODE_BYTES : start + (place + 1) * CODE_BYTES]
            size[:] = 0
            for cut in at:
                for j in range(CODE_BYTES):
                    size[j] += np.float32(abs(x[j]) > cut)
            for j in range(CODE_BYTES):
                signed = -size[j] if x[j] < 0 else size[j]
                x[j] -= (size[j] * _B + _A) * signed * scale
                level = np.uint8(signed + _MIDDLE)
                if place == 0:
                    code[j] = level
                else:
                    code[j] |= np.uint8(level << 4)


@njit(void(float32[::1], int16[::1], uint8[:, ::1], boolean), nogil=True)
def add(out_N, scales_C, codes_CB, to_zero):  # type: ignore[no-untyped-def]
    """As `few_bits.add`."""
    if len(out_N) != len(scales_C) * CHUNK or codes_CB.shape != (len(scales_C), CODE_BYTES):
        raise ValueError(_MISMATCH)
    told = np.empty(1, np.float32)
    told_words = told.view(np.int32)
    for chunk in range(len(scales_C)):
        told_words[0] = np.int32(scales_C[chunk]) << 16
        code, scale = codes_CB[chunk], told[0]
        for place in range(2):
            start = chunk * CHUNK + place * CODE_BYTES
            out = out_N[start : start + CODE_BYTES]
            if to_zero:
                out[:] = 0
            shift = np.uint8(4 * place)
            for j in range(CODE_BYTES):
                signed = np.float32((code[j] >> shift) & np.uint8(15)) - _MIDDLE
                out[j] += (abs(signed) * _B + _A) * signed * scale
