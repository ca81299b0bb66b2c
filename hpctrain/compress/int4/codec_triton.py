"""Triton kernels for the 4-bit format of `codec.py`; `fused.py` launches them.

Program (i, row) handles `ROWS` chunks of one slice, from chunk i * ROWS on. Every message has
`n_chunks` chunks. Values are added in the order of the CPU's kernels.
"""

import inspect

import triton
import triton.language as tl

from hpctrain.compress.int4 import levels

CHUNK = tl.constexpr(levels.CHUNK)
HALVINGS = tl.constexpr(levels.CHUNK.bit_length() - 1)
SCALE_BYTES = tl.constexpr(levels.SCALE_BYTES)
CODE_BYTES = tl.constexpr(levels.CODE_BYTES)
CHUNK_BYTES = tl.constexpr(levels.CHUNK_BYTES)
ZERO_CODE = tl.constexpr(levels.ZERO_CODE)
A = tl.constexpr(levels.A)
B = tl.constexpr(levels.B)
MIN_SCALE_RATIO = tl.constexpr(levels.MIN_SCALE_RATIO)


def _unspecialized(function):
    """Make a kernel that is compiled once, for all values and alignments of its arguments."""
    names = [name for name in inspect.signature(function).parameters if name != "ROWS"]
    return triton.jit(function, do_not_specialize=names)


@triton.jit
def _locate_tile(part, n, width, n_longer, ROWS: tl.constexpr):
    """Return this program's (ROWS, 1) chunks, their (ROWS, CHUNK) elements, and which exist."""
    chunks = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    start = part * width + tl.minimum(part, n_longer)
    stop = tl.minimum((part + 1) * width + tl.minimum(part + 1, n_longer), n)
    elements = start + chunks * CHUNK + tl.arange(0, CHUNK)[None, :]
    return chunks, elements, elements < stop


@triton.jit
def _locate_in_message(messages, row, chunks, n_chunks):
    """Return pointers to the scale and to the first code of some chunks of message `row`."""
    first_bytes = messages + (row * n_chunks + chunks) * CHUNK_BYTES
    return first_bytes.to(tl.pointer_type(tl.int16)), first_bytes + SCALE_BYTES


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


@triton.jit
def _add_messages(x, messages, row, n_summands, chunks, n_chunks):
    """Return `x` plus the values of the `n_summands` messages that belong to `row`."""
    source = row * n_summands
    while source < (row + 1) * n_summands:
        x += _read_message(messages, source, chunks, n_chunks)
        source += 1
    return x


@_unspecialized
def encode(
    residual,
    gradient,
    error,
    has_gradient,
    factor,
    first: tl.int64,
    parts,
    received,
    n_summands,
    messages,
    n: tl.int64,
    width: tl.int64,
    n_longer,
    n_chunks,
    ROWS: tl.constexpr,
):
    """Do what `Codec.encode` describes. The three vectors are given from element `first` on."""
    row = tl.program_id(1).to(tl.int64)
    chunks, elements, exists = _locate_tile(tl.load(parts + row), n, width, n_longer, ROWS)
    elements -= first
    x = tl.load(residual + elements, exists, 0.0)
    if has_gradient != 0:
        x += tl.load(gradient + elements, exists, 0.0) * factor
    x = _add_messages(x, received, row, n_summands, chunks, n_chunks)
    tl.store(error + elements, _write_message(x, messages, row, chunks, n_chunks, ROWS), exists)


@_unspecialized
def decode(
    messages,
    n_summands,
    out,
    adds,
    n: tl.int64,
    width: tl.int64,
    n_longer,
    n_chunks,
    ROWS: tl.constexpr,
):
    """Do what `Codec.decode` describes."""
    row = tl.program_id(1).to(tl.int64)
    chunks, elements, exists = _locate_tile(row, n, width, n_longer, ROWS)
    x = tl.load(out + elements, exists & (adds != 0), 0.0)
    tl.store(out + elements, _add_messages(x, messages, row, n_summands, chunks, n_chunks), exists)
