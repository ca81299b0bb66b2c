"""Triton kernels for the 4-bit format of `int4/codec.py`; `fused_codec.py` launches them.

Program (i, p) handles `ROWS` chunks of slice p, from chunk i * ROWS on. Every slice has `n_chunks`
chunks. Values are added in the order of the CPU codec.

The kernels are not specialized on sizes or on the alignment of a bucket. Each is therefore compiled
once, and the code that is checked at startup is the code that trains.
"""

import triton
import triton.language as tl

from hpctrain.compress.int4 import levels

CHUNK = tl.constexpr(levels.CHUNK)
HALVINGS = tl.constexpr(levels.CHUNK.bit_length() - 1)
SCALE_BYTES = tl.constexpr(levels.SCALE_BYTES)
CODE_BYTES = tl.constexpr(levels.CODE_BYTES)
ZERO_CODE = tl.constexpr(levels.ZERO_CODE)
A = tl.constexpr(levels.A)
B = tl.constexpr(levels.B)
MIN_SCALE_RATIO = tl.constexpr(levels.MIN_SCALE_RATIO)


@triton.jit
def _locate_tile(n_chunks, ROWS: tl.constexpr):
    """Return this program's (ROWS, 1) chunks in its slice, and their (ROWS, CHUNK) elements."""
    chunks = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    first = tl.program_id(1).to(tl.int64) * n_chunks
    return chunks, (first + chunks) * CHUNK + tl.arange(0, CHUNK)[None, :]


@triton.jit
def _locate_in_message(messages, row, chunks, n_chunks):
    """Return pointers to the scale and to the first code of some chunks of message `row`."""
    message = messages + n_chunks.to(tl.int64) * row * (SCALE_BYTES + CODE_BYTES)
    scales = message.to(tl.pointer_type(tl.int16)) + chunks
    return scales, message + n_chunks * SCALE_BYTES + chunks * CODE_BYTES


@triton.jit
def _value_of(signed_levels, scale):
    signed = signed_levels.to(tl.float32)
    return (tl.abs(signed) * B + A) * signed * scale


@triton.jit
def _read_message(messages, row, chunks, n_chunks):
    """Return the (ROWS, CHUNK) values of some chunks of message `row`."""
    scales, codes = _locate_in_message(messages, row, chunks, n_chunks)
    columns = tl.arange(0, CHUNK)[None, :]
    scale_bits = tl.load(scales, chunks < n_chunks, 0).to(tl.int32) << 16
    packed = tl.load(codes + columns % CODE_BYTES, chunks < n_chunks, 0).to(tl.int32)
    # The low 4 bits of the bytes hold a chunk's first half, and the high 4 bits its second.
    code = (packed >> (columns // CODE_BYTES * 4)) & 15
    return _value_of(code - ZERO_CODE, scale_bits.to(tl.float32, bitcast=True))


@triton.jit
def _write_message(x, messages, row, chunks, n_chunks, ROWS: tl.constexpr):
    """Quantize (ROWS, CHUNK) values into message `row`, and return their rounding error."""
    magnitude = tl.abs(x)
    total = magnitude
    for halving in tl.static_range(1, HALVINGS + 1):
        total = tl.sum(tl.reshape(total, (ROWS, 2, CHUNK >> halving)), 1)
    count = tl.maximum(tl.sum((x != 0).to(tl.int32), 1), 1)[:, None]
    mean = tl.div_rn(total, count.to(tl.float32))
    lowest = tl.max(magnitude, 1)[:, None] * MIN_SCALE_RATIO
    # tl.maximum would drop a NaN of the mean.
    scale_bits = tl.where(lowest > mean, lowest, mean).to(tl.int32, bitcast=True) >> 16
    scale = (scale_bits << 16).to(tl.float32, bitcast=True)
    level = tl.zeros_like(x).to(tl.int32)
    for d in tl.static_range(ZERO_CODE):
        # Halfway between the levels d and d + 1.
        threshold = scale * (((B * d + A) * d + (B * (d + 1) + A) * (d + 1)) / 2)
        level += (magnitude > threshold).to(tl.int32)
    signed = tl.where(x < 0, -level, level)
    # Shift the codes of the chunk's second half by 4 bits, so that adding the halves packs them.
    shifted = (signed + ZERO_CODE) << (tl.arange(0, CHUNK)[None, :] // CODE_BYTES * 4)
    packed = tl.sum(tl.reshape(shifted, (ROWS, 2, CODE_BYTES)), 1)
    scales, codes = _locate_in_message(messages, row, chunks, n_chunks)
    tl.store(scales, scale_bits.to(tl.int16), chunks < n_chunks)
    tl.store(codes + tl.arange(0, CODE_BYTES)[None, :], packed.to(tl.uint8), chunks < n_chunks)
    return x - _value_of(signed, scale)


@triton.jit(do_not_specialize=["gradient", "own", "n_chunks"])
def encode(residual, gradient, factor, own, error, messages, n_chunks, ROWS: tl.constexpr):
    """Quantize the gradient with its residual, as `DeviceCodec.encode` describes."""
    chunks, elements = _locate_tile(n_chunks, ROWS)
    exists = chunks < n_chunks
    row = tl.program_id(1)
    x = tl.load(gradient + elements, exists, 0.0) * factor
    x += tl.load(residual + elements, exists, 0.0)
    rounding_error = _write_message(x, messages, row, chunks, n_chunks, ROWS)
    tl.store(error + elements, tl.where(row == own, x, rounding_error), exists)


@triton.jit(do_not_specialize=["n_received", "own", "n_chunks"])
def encode_sum(received, n_received, own, unrounded, error, message, n_chunks, ROWS: tl.constexpr):
    """Decode, sum and quantize again, as `DeviceCodec.encode_sum` describes."""
    chunks, elements = _locate_tile(n_chunks, ROWS)
    exists = chunks < n_chunks
    x = tl.load(unrounded + elements, exists, 0.0)
    for row in range(n_received):
        if row != own:
            x += _read_message(received, row, chunks, n_chunks)
    tl.store(error + elements, _write_message(x, message, 0, chunks, n_chunks, ROWS), exists)


@triton.jit(do_not_specialize=["out", "length", "n_chunks"])
def decode(messages, out, length, n_chunks, ROWS: tl.constexpr):
    """Write the first `length` values of the messages to `out`."""
    chunks, elements = _locate_tile(n_chunks, ROWS)
    values = _read_message(messages, tl.program_id(1), chunks, n_chunks)
    tl.store(out + elements, values, (chunks < n_chunks) & (elements < length))
