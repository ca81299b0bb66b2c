"""numba kernels for 4-bit quantization, equivalent to the torch fallback in `int4.py`.

Importing this module compiles them, which takes about a second. Nothing is cached on disk (see
`topk_select_numba.py`). numba checks dtypes and contiguity against the signatures, but no array
bounds, so each kernel first checks the lengths of its arguments.
"""

from __future__ import annotations

import numpy as np
from numba import boolean, float32, int16, njit, uint8, void

from hpctrain.compress import int4_quantization_levels as levels
from hpctrain.compress.int4_quantization_levels import CHUNK, CODE_BYTES, A, B

_THRESHOLDS = np.array(levels.THRESHOLDS, np.float32)
_MIN_RATIO = np.float32(levels.MIN_SCALE_RATIO)
_MISMATCH = "the vector, the scales and the codes must have the same number of whole chunks"
_ZERO_CODE, _A, _B = np.float32(levels.ZERO_CODE), np.float32(A), np.float32(B)


@njit(void(float32[::1], int16[::1], uint8[:, ::1]), nogil=True)
def encode_int4_chunks(x_N, scales_C, codes_CB):  # type: ignore[no-untyped-def]
    """Quantize whole 256-element chunks to 4-bit codes with one scale each, using numba.

    `x_N` is overwritten with its rounding error.
    """
    if len(x_N) != len(scales_C) * CHUNK or codes_CB.shape != (len(scales_C), CODE_BYTES):
        raise ValueError(_MISMATCH)
    x_bits = x_N.view(np.int32)
    sums, size = np.empty(CHUNK, np.float32), np.empty(CODE_BYTES, np.float32)
    cuts = _THRESHOLDS.copy()
    sum_bits, scale_1 = sums.view(np.int32), np.empty(1, np.float32)
    scale_bits = scale_1.view(np.int32)
    for chunk in range(len(scales_C)):
        start = chunk * CHUNK
        count, largest = np.int32(0), np.int32(0)
        for i in range(CHUNK):
            # Non-negative floats order like their bit patterns, and integer max vectorizes.
            bits = x_bits[start + i] & np.int32(0x7FFFFFFF)
            largest = max(largest, bits)
            count += np.int32(bits != 0)
            sum_bits[i] = bits
        scale_bits[0] = largest
        min_scale, half = scale_1[0] * _MIN_RATIO, CHUNK // 2
        while half:
            for i in range(half):
                sums[i] += sums[i + half]
            half //= 2
        scale_1[0] = max(sums[0] / np.float32(max(count, 1)), min_scale)
        scales_C[chunk] = scale_bits[0] >> 16
        scale_bits[0] &= ~0xFFFF
        scale = scale_1[0]
        for i in range(len(_THRESHOLDS)):
            cuts[i] = scale * _THRESHOLDS[i]
        code = codes_CB[chunk]
        for nibble in range(2):
            x = x_N[start + nibble * CODE_BYTES : start + (nibble + 1) * CODE_BYTES]
            size[:] = 0
            for cut in cuts:
                for j in range(CODE_BYTES):
                    size[j] += np.float32(abs(x[j]) > cut)
            for j in range(CODE_BYTES):
                signed = -size[j] if x[j] < 0 else size[j]
                x[j] -= (size[j] * _B + _A) * signed * scale
                level = np.uint8(signed + _ZERO_CODE)
                if nibble == 0:
                    code[j] = level
                else:
                    code[j] |= np.uint8(level << 4)


@njit(void(float32[::1], int16[::1], uint8[:, ::1], boolean), nogil=True)
def decode_add_int4_chunks(out_N, scales_C, codes_CB, overwrite):  # type: ignore[no-untyped-def]
    """Dequantize chunks of 4-bit codes with numba, and add them to `out_N` or overwrite it."""
    if len(out_N) != len(scales_C) * CHUNK or codes_CB.shape != (len(scales_C), CODE_BYTES):
        raise ValueError(_MISMATCH)
    scale_1 = np.empty(1, np.float32)
    scale_bits = scale_1.view(np.int32)
    for chunk in range(len(scales_C)):
        scale_bits[0] = np.int32(scales_C[chunk]) << 16
        code, scale = codes_CB[chunk], scale_1[0]
        for nibble in range(2):
            start = chunk * CHUNK + nibble * CODE_BYTES
            out = out_N[start : start + CODE_BYTES]
            if overwrite:
                out[:] = 0
            shift = np.uint8(4 * nibble)
            for j in range(CODE_BYTES):
                signed = np.float32((code[j] >> shift) & np.uint8(15)) - _ZERO_CODE
                out[j] += (abs(signed) * _B + _A) * signed * scale
