"""numba kernels for 4-bit quantization, bitwise equal to the torch functions in `int4/codec.py`.

Each kernel passes over memory once. It assembles a chunk in a buffer on the stack, which the
compiler knows to overlap with nothing, so that all inner loops are vectorized. The messages are
given as one vector of bytes, and their chunks are numbered from the first message to the last.

Importing this module compiles the kernels or loads them from the cache. numba checks dtypes and
contiguity against the signatures, but no array bounds, so each kernel first checks the lengths.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import boolean, carray, float32, int32, int64, types, uint8, uintp, void
from numba.core import cgutils
from numba.extending import intrinsic

from hpctrain.compress.int4 import levels
from hpctrain.compress.int4.levels import CHUNK, CHUNK_BYTES, CODE_BYTES, SCALE_BYTES, A, B
from hpctrain.compress.kernel_cache import inlined, kernel

_THRESHOLDS = tuple(map(np.float32, levels.THRESHOLDS))
_MIN_RATIO = np.float32(levels.MIN_SCALE_RATIO)
_MISMATCH = "the vectors and the messages must have the same number of chunks"
_ZERO_CODE = np.float32(levels.ZERO_CODE)
_A = np.float32(A)
_B = np.float32(B)
_VECTOR = float32[::1]
_BYTES = uint8[::1]
_CUT = types.UniTuple(int64, 3)
"""`Slices.width`, `Slices.n_longer`, and the number of chunks in a message."""


@intrinsic
def _chunk_on_stack(_: Any) -> Any:
    """Return a pointer to `CHUNK` uninitialized floats on the kernel's stack."""

    def generate(context: Any, builder: Any, *_: Any) -> Any:
        return cgutils.alloca_once(builder, context.get_value_type(float32), size=CHUNK)

    return types.CPointer(float32)(), generate


@intrinsic
def _multiply_add(_: Any, x: Any, factor: Any, addend: Any) -> Any:
    """Return x * factor + addend, with one rounding if the processor can, as `torch.add` does."""

    def generate(context: Any, builder: Any, _: Any, values: Any) -> Any:
        kind = values[0].type
        prototype = cgutils.ir.FunctionType(kind, [kind] * 3)
        function = cgutils.get_or_insert_function(builder.module, prototype, "llvm.fmuladd.f32")
        return builder.call(function, values)

    return float32(float32, float32, float32), generate


@inlined
def _level_value(signed: Any, scale: Any) -> Any:
    return (abs(signed) * _B + _A) * signed * scale


@inlined
def _add_decoded_chunk(x_K: Any, message: Any, chunk: Any) -> None:
    """Decode one chunk of the messages, and add it to `x_K`."""
    at = uintp(CHUNK_BYTES * chunk)
    # The scale's two bytes are the upper half of a little-endian float32.
    scale = np.int32(int32(message[at]) << 16 | int32(message[at + uintp(1)]) << 24).view(float32)
    first = at + uintp(SCALE_BYTES)
    for j in range(CODE_BYTES):
        code = message[first + uintp(j)]
        x_K[j] += _level_value(float32(uint8(code & 15)) - _ZERO_CODE, scale)
        x_K[j + CODE_BYTES] += _level_value(float32(uint8(code >> 4)) - _ZERO_CODE, scale)


@inlined
def _scale_bits(x_K: Any, sums_K: Any) -> Any:
    """Return the float32 bits of a chunk's scale; `sums_K` is scratch space."""
    count = int32(0)
    largest = int32(0)
    for j in range(CHUNK):
        # Non-negative floats order like their bit patterns, and integer max vectorizes.
        bits = np.float32(abs(x_K[j])).view(int32)
        largest = max(largest, bits)
        count = int32(count + int32(bits != 0))
    # The magnitudes are added in pairs: element j and j + 128, then j and j + 64, and so on.
    for j in range(32):
        even = (abs(x_K[j]) + abs(x_K[j + 128])) + (abs(x_K[j + 64]) + abs(x_K[j + 192]))
        odd = (abs(x_K[j + 32]) + abs(x_K[j + 160])) + (abs(x_K[j + 96]) + abs(x_K[j + 224]))
        sums_K[j] = even + odd
    for j in range(8):
        sums_K[j] = (sums_K[j] + sums_K[j + 16]) + (sums_K[j + 8] + sums_K[j + 24])
    even = (sums_K[0] + sums_K[4]) + (sums_K[2] + sums_K[6])
    odd = (sums_K[1] + sums_K[5]) + (sums_K[3] + sums_K[7])
    min_scale = np.int32(largest).view(float32) * _MIN_RATIO
    scale = max((even + odd) / float32(max(count, int32(1))), min_scale)
    # A message holds only the upper 16 bits.
    return int32(np.float32(scale).view(int32) & ~0xFFFF)


@inlined
def _encode_chunk(x_K: Any, levels_K: Any, message: Any, chunk: Any) -> None:
    """Quantize `x_K` into one chunk of a message, and leave its rounding error in `x_K`."""
    bits = _scale_bits(x_K, levels_K)
    at = uintp(CHUNK_BYTES * chunk)
    message[at] = uint8((bits >> 16) & 255)
    message[at + uintp(1)] = uint8((bits >> 24) & 255)
    scale = np.int32(bits).view(float32)
    for j in range(CHUNK):
        x = x_K[j]
        size = float32(0)
        for level in range(len(_THRESHOLDS)):
            size = float32(level + 1) if abs(x) > scale * _THRESHOLDS[level] else size
        signed = -size if x < 0 else size
        x_K[j] = x - _level_value(signed, scale)
        levels_K[j] = signed + _ZERO_CODE
    first = at + uintp(SCALE_BYTES)
    for j in range(CODE_BYTES):
        # The factor 16 puts the code from the chunk's second half into the high 4 bits.
        message[first + uintp(j)] = uint8(
            int32(levels_K[j] + float32(16) * levels_K[j + CODE_BYTES])
        )


@inlined
def _locate_chunk(n: Any, cut: Any, part: Any, chunk: Any) -> Any:
    """Return the first element and the length of a slice's chunk, which are inside the vector."""
    width, n_longer, _ = cut
    first = max(part * width + min(part, n_longer) + chunk * CHUNK, 0)
    stop = min((part + 1) * width + min(part + 1, n_longer), n)
    return uintp(first), uintp(min(max(stop - first, 0), CHUNK))


@inlined
def _count_summands(cut: Any, n_rows: Any, n_bytes: Any, start: Any, stop: Any) -> Any:
    """Return the number of messages for each of `n_rows` slices, after checking the lengths."""
    width, n_longer, n_chunks = cut
    has_room = 0 < width + min(n_longer, 1) <= n_chunks * CHUNK
    if not (has_room and 0 <= start < stop <= n_rows * n_chunks):
        raise ValueError(_MISMATCH)
    if n_bytes % (n_rows * n_chunks * CHUNK_BYTES):
        raise ValueError(_MISMATCH)
    return n_bytes // (n_rows * n_chunks * CHUNK_BYTES)


@kernel(void(_VECTOR, _VECTOR, float32, _VECTOR, _CUT, int64[::1], _BYTES, _BYTES, int64, int64))
def encode_sum(
    x_N: Any,
    y_N: Any,
    factor: Any,
    error_N: Any,
    cut: Any,
    parts_L: Any,
    received: Any,
    messages: Any,
    start: Any,
    stop: Any,
) -> None:
    """Quantize x + factor * y + the received messages, into the chunks [start, stop).

    `y_N` may be empty, and so may `received`. `error_N` gets the rounding error, and may be `x_N`
    itself.
    """
    n = len(x_N)
    n_chunks = cut[2]
    n_summands = _count_summands(cut, len(parts_L), len(received), start, stop)
    vectors_fit = len(error_N) == n and (len(y_N) == n or len(y_N) == 0)
    if not vectors_fit or len(messages) != len(parts_L) * n_chunks * CHUNK_BYTES:
        raise ValueError(_MISMATCH)
    sum_K = carray(_chunk_on_stack(), CHUNK)
    scratch_K = carray(_chunk_on_stack(), CHUNK)
    for index in range(start, stop):
        row, chunk = divmod(index, n_chunks)
        first, length = _locate_chunk(n, cut, parts_L[row], chunk)
        if len(y_N):
            for j in range(length):
                sum_K[j] = _multiply_add(y_N[first + j], factor, x_N[first + j])
        else:
            for j in range(length):
                sum_K[j] = x_N[first + j]
        for source in range(row * n_summands, (row + 1) * n_summands):
            _add_decoded_chunk(sum_K, received, source * n_chunks + chunk)
        for j in range(length, uintp(CHUNK)):
            sum_K[j] = 0
        _encode_chunk(sum_K, scratch_K, messages, index)
        for j in range(length):
            error_N[first + j] = sum_K[j]


@kernel(void(_BYTES, _CUT, int64, _VECTOR, boolean, int64, int64))
def decode(
    messages: Any, cut: Any, n_slices: Any, out_N: Any, adds: Any, start: Any, stop: Any
) -> None:
    """Decode the slices' chunks [start, stop), and add them to `out_N` or overwrite it."""
    n_chunks = cut[2]
    n_summands = _count_summands(cut, n_slices, len(messages), start, stop)
    sum_K = carray(_chunk_on_stack(), CHUNK)
    for index in range(start, stop):
        row, chunk = divmod(index, n_chunks)
        first, length = _locate_chunk(len(out_N), cut, row, chunk)
        for j in range(CHUNK):
            sum_K[j] = 0
        if adds:
            for j in range(length):
                sum_K[j] = out_N[first + j]
        for source in range(row * n_summands, (row + 1) * n_summands):
            _add_decoded_chunk(sum_K, messages, source * n_chunks + chunk)
        for j in range(length):
            out_N[first + j] = sum_K[j]
