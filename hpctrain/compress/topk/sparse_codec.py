"""Encodes sparse (index, value) pairs into fixed-size messages, and validates and decodes them.

A slot is one message, or one rank's part of a collective: a 32-byte header and space for `capacity`
elements of a vector of length `n`. The encodings are:

    index "uint32"    4 bytes per element
    index "block16"   2 bytes per element, its offset in a block of 65,536, plus 4 bytes per block
                      for its number of elements; indices must ascend
    index "elias_fano" 6.25 bits per element at a density of 5%, and 9.4 at 1%; indices must ascend
    index "none"      0 bytes; the receiver knows the indices
    value "float32"   4 bytes
    value "float16"   2 bytes; scaled by a power of two so that the largest value fills the range,
                      which keeps 11 bits of every value down to 2^-14 of the largest
    value "bfloat16"  2 bytes, 8 significant bits
    value "sign"      1 bit; the mean magnitude is sent once per slot (Khirirat et al. 2020,
                      arXiv 2003.06377: sparsification with quantization, at its optimal scale)
    value "log4"      4 bits: a sign, and one of eight magnitudes in geometric steps
    value "none"      0 bytes; indices only

`encode` returns the values as the receiver will decode them, so that the sender can keep the
rounding error in its residual. `compact_formats.py` describes "elias_fano" and "log4".
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
import torch

from hpctrain.compress.topk.select import SparseEntries

IndexFormat = Literal["uint32", "block16", "elias_fano", "none"]
ValueFormat = Literal["float32", "float16", "bfloat16", "sign", "log4", "none"]

HEADER_BYTES = 32
# The positions of the header's 32-bit words. The last two are floats.
_STEP = 0
_BUCKET = 1
COUNT_WORD = 2
_CHECKSUM = 3
FINITE_WORD = 4
_PROPOSED_K = 5
SCALE_WORD = 6
_RESIDUAL_SQ = 7

_FLOAT32_MAX = float(np.finfo(np.float32).max)
_UINT32_MASK = 0xFFFFFFFF
BLOCK_BITS = 16
_VALUE_BITS = {"float32": 32, "float16": 16, "bfloat16": 16, "sign": 1, "log4": 4, "none": 0}
_INDEX_BYTES = {"uint32": 4, "block16": 2, "none": 0}


class CorruptMessageError(Exception):
    """A received sparse message is corrupt, or belongs to another step or bucket."""


@dataclass(frozen=True)
class SparseEncoding:
    """The number formats in which the indices and values of a sparse gradient are sent."""

    index: IndexFormat = "block16"
    value: ValueFormat = "float16"
    density: float = field(default=0.05, compare=False)
    """The density for which `index_bytes` is estimated. It does not change any message."""

    @property
    def is_compact(self) -> bool:
        """True if the indices or the values have a format of `compact_formats.py`."""
        return self.index == "elias_fano" or self.value == "log4"

    def message_nbytes(self, n: int, capacity: int) -> int:
        """Return the bytes of a sparse message with up to `capacity` of a vector's `n` elements.

        The size includes the header, and is a multiple of 8.
        """
        section_bytes = self._message_section_bytes(n, capacity)
        return HEADER_BYTES + sum(map(_pad_to_8_bytes, section_bytes))

    @property
    def index_bytes(self) -> float:
        """Number of bytes that the index of one element takes in a sparse gradient message."""
        if self.index == "elias_fano":
            count = 1 << 16  # so many that the padding does not matter
            return sum(self._index_section_bytes(round(count / self.density), count)) / count
        return _INDEX_BYTES[self.index]

    @property
    def value_bits(self) -> int:
        """Number of bits that the value of one element takes in a sparse gradient message."""
        return _VALUE_BITS[self.value]

    def bytes_per_element(self) -> float:
        """Return the bytes of one (index, value) pair, without headers and padding."""
        return self.index_bytes + self.value_bits / 8

    def message_sections(self, n: int, capacity: int) -> list[slice]:
        """Return the byte ranges of a message's block counts or bitmap, indices and values."""
        sections = []
        start = HEADER_BYTES
        for nbytes in self._message_section_bytes(n, capacity):
            sections.append(slice(start, start + nbytes))
            start += _pad_to_8_bytes(nbytes)
        return sections

    def _message_section_bytes(self, n: int, capacity: int) -> tuple[int, int, int]:
        """Return the byte sizes of the three sections of a message that follow its header."""
        value_bytes = _ceil_div(capacity * self.value_bits, 8)
        return *self._index_section_bytes(n, capacity), value_bytes

    def _index_section_bytes(self, n: int, capacity: int) -> tuple[int, int]:
        """Return the bytes that hold the high bits of the indices, and those for their low bits."""
        if self.index == "elias_fano":
            return _elias_fano_bytes(n, capacity, count_index_planes(n, capacity))
        n_blocks = _ceil_div(n, 1 << BLOCK_BITS) if self.index == "block16" else 0
        return 4 * n_blocks, capacity * _INDEX_BYTES[self.index]


@functools.lru_cache(maxsize=1024)
def count_index_planes(n: int, capacity: int) -> int:
    """Return the number of 4-bit planes with which "elias_fano" gives the shortest message."""

    def padded_bytes(planes: int) -> int:
        return sum(map(_pad_to_8_bytes, _elias_fano_bytes(n, capacity, planes)))

    return min(range(8), key=padded_bytes)


def _elias_fano_bytes(n: int, capacity: int, planes: int) -> tuple[int, int]:
    """Return the bytes of the bitmap, in whole 64-bit words, and those of the planes."""
    bitmap_bits = capacity + (n >> (4 * planes))
    return 8 * _ceil_div(bitmap_bits, 64), planes * _ceil_div(capacity, 2)


@dataclass(frozen=True)
class SparseMessageHeader:
    """Metadata that a sparse message carries in addition to its indices and values."""

    finite: bool = True
    """False if the sender, or a rank whose data it forwards, saw inf or NaN."""
    residual_sq: float = 0.0
    """Squared norm of the sender's residual."""
    proposed_k: int = 0
    """Number of elements that the sender proposes to send in the next step."""


class SparseMessageBuffer:
    """A view of a byte buffer that encodes and decodes the entries of one sparse message.

    `seal_messages` completes the header, and `validate_messages` checks it. For a single message
    this is two to four times faster than `RaggedSparseCodec`, because it needs no masks.

    `sparse_codec_compact.split_into_slots` creates it, or a subclass for the compact formats.

    Args:
        memory: uint8, at least `coding.message_nbytes(n, capacity)` long, aligned to 8 bytes.
        n: Length of the dense vector.
        capacity: Maximum number of elements in the message.
        coding: The wire formats of indices and values.
    """

    def __init__(self, memory: np.ndarray, n: int, capacity: int, coding: SparseEncoding) -> None:
        if coding.is_compact and type(self) is SparseMessageBuffer:
            raise ValueError(f"{coding} needs a buffer that comes from split_into_slots")
        self.n = n
        self.capacity = capacity
        self.coding = coding

        counts, indices, values = coding.message_sections(n, capacity)
        self._message = memory[: coding.message_nbytes(n, capacity)]
        self._header_ints = memory[:HEADER_BYTES].view(np.uint32)
        self._header_floats = memory[:HEADER_BYTES].view(np.float32)
        self._counts = memory[counts].view(np.uint32)
        self._block_starts = np.arange(len(self._counts), dtype=np.uint32) << np.uint32(BLOCK_BITS)
        index_dtype = {"uint32": np.uint32, "block16": np.uint16}.get(coding.index, np.uint8)
        self._indices = memory[indices].view(index_dtype)
        self._values = memory[values]

    def encode(self, entries: SparseEntries) -> np.ndarray:
        """Write finite sparse (index, value) pairs into the buffer.

        At most `capacity` pairs fit. Unused bytes are left unchanged.

        Returns:
            (K,) float32: the values as the receiver will decode them.
        """
        if self.coding.index == "none":
            count = len(entries.values_K)
        else:
            count = len(entries.indices_K)
        if count > self.capacity:
            raise ValueError(
                f"a sparse message is too small: {count} entries do not fit a slot of "
                f"{self.capacity}; select fewer, or give the slot a larger capacity"
            )

        self._header_ints[COUNT_WORD] = count
        return self._encode_body(entries)

    def decode(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the int64 indices and the float32 values of a validated message."""
        count = int(self._header_ints[COUNT_WORD])
        return self._decode_indices(count), self._decode_values(count)

    def _encode_body(self, entries: SparseEntries) -> np.ndarray:
        """Write the entries and their scale, and return the rounded values."""
        self._header_ints[FINITE_WORD] = True
        self._header_floats[SCALE_WORD] = 1.0
        self._encode_indices(entries.indices_K)
        if self.coding.value == "none":
            return entries.values_K
        return self._encode_values(entries.values_K)

    def _encode_indices(self, indices_K: np.ndarray) -> None:
        count = len(indices_K)
        if self.coding.index == "uint32":
            self._indices[:count] = indices_K
        elif self.coding.index == "block16":
            first_in_block = indices_K.searchsorted(self._block_starts)
            self._counts[:-1] = first_in_block[1:] - first_in_block[:-1]
            # The last block holds the remaining indices. `[-1:]` also works if there is no block.
            self._counts[-1:] = count - first_in_block[-1:]
            # The cast keeps the low 16 bits, which are the offset in the block.
            np.copyto(self._indices[:count], indices_K, casting="unsafe")

    def _decode_indices(self, count: int) -> np.ndarray:
        indices_K: np.ndarray = self._indices[:count]  # empty in the format "none"
        if self.coding.index == "block16":
            indices_K = indices_K + self._block_starts.repeat(self._counts)
        return indices_K.astype(np.int64)

    def _encode_values(self, values_K: np.ndarray) -> np.ndarray:
        """Write a sparse message's values in their wire format, such as float16 or signs.

        Returns the rounded values as the receiver will decode them.
        """
        count = len(values_K)
        coding = self.coding.value
        scale = 1.0
        if coding == "float32":
            self._values[: 4 * count].view(np.float32)[:] = values_K
        elif coding == "sign":
            scale = float(np.abs(values_K).mean(dtype=np.float64)) if count else 0.0
            packed = np.packbits(values_K < 0.0, bitorder="little")
            self._values[: len(packed)] = packed
        elif coding == "float16":
            largest = float(np.abs(values_K).max()) if count else 0.0
            # A power of two scales without rounding; 2^15 stays below float16's maximum, 65504.
            if largest:
                _, exponent = np.frexp(largest)
                scale = 2.0 ** (exponent - 15)
            # Both the scale and its inverse must fit into float32.
            scale = min(max(scale, 2.0**-120), 2.0**120)
            # torch converts to and from half precision ten times faster than NumPy.
            scaled = torch.from_numpy(values_K * np.float32(1.0 / scale))
            torch.from_numpy(self._values[: 2 * count].view(np.float16)).copy_(scaled)
        else:  # NumPy has no bfloat16, so its bits are copied as integers
            half = torch.from_numpy(values_K).to(torch.bfloat16)
            self._values[: 2 * count].view(np.int16)[:] = half.view(torch.int16).numpy()
        self._header_floats[SCALE_WORD] = scale  # `_decode_values` reads it there
        if coding == "float32":  # nothing was rounded
            return values_K
        return self._decode_values(count)

    def _decode_values(self, count: int) -> np.ndarray:
        coding = self.coding.value
        scale = self._header_floats[SCALE_WORD]
        values: np.ndarray
        if coding == "none":
            values = np.empty(0, np.float32)
        elif coding == "float32":
            values = self._values[: 4 * count].view(np.float32).copy()
        elif coding == "sign":
            packed = self._values[: _ceil_div(count, 8)]
            negative = np.unpackbits(packed, count=count, bitorder="little").view(np.bool_)
            values = np.where(negative, -scale, scale)
        elif coding == "float16":
            halves = torch.from_numpy(self._values[: 2 * count].view(np.float16))
            values = halves.float().numpy()
            values *= scale
        else:  # a bfloat16 is the upper half of a float32
            bits = self._values[: 2 * count].view(np.uint16).astype(np.uint32)
            values = (bits << np.uint32(16)).view(np.float32)
        return values


def seal_messages(
    messages_MB: np.ndarray, step: int, bucket: int, header: SparseMessageHeader
) -> None:
    """Complete the headers of (messages, bytes) that a codec has encoded."""
    words = messages_MB.view(np.uint32)
    words[:, _STEP] = step & _UINT32_MASK
    words[:, _BUCKET] = bucket
    if not header.finite:
        words[:, FINITE_WORD] = False
    words[:, _PROPOSED_K] = header.proposed_k
    words.view(np.float32)[:, _RESIDUAL_SQ] = min(header.residual_sq, _FLOAT32_MAX)
    words[:, _CHECKSUM] = _compute_checksums(words)


def validate_messages(messages_MB: np.ndarray, step: int, bucket: int, capacity: int) -> bool:
    """Check (messages, bytes) at once, and return True if none reports inf or NaN.

    Raises:
        CorruptMessageError: a message belongs to another step or bucket, or is corrupt.
    """
    words = messages_MB.view(np.uint32)
    checksums_M = _compute_checksums(words)
    is_wrong_M = words[:, _CHECKSUM] != checksums_M
    is_wrong_M |= words[:, _STEP] != (step & _UINT32_MASK)
    is_wrong_M |= words[:, _BUCKET] != bucket
    is_wrong_M |= words[:, COUNT_WORD] > capacity
    for row in is_wrong_M.nonzero()[0]:
        _check_message(words[row], int(checksums_M[row]), step, bucket, capacity)
    return bool(np.count_nonzero(words[:, FINITE_WORD]) == len(words))  # faster than `all`


def sum_headers(messages_MB: np.ndarray) -> tuple[float, float]:
    """Return the sum of the messages' squared residual norms, and the mean of their proposed k."""
    residual_sq = messages_MB.view(np.float32)[:, _RESIDUAL_SQ].sum(dtype=np.float64)
    proposed_k = messages_MB.view(np.uint32)[:, _PROPOSED_K].sum(dtype=np.float64)
    return float(residual_sq), float(proposed_k) / len(messages_MB)


def _check_message(words: np.ndarray, checksum: int, step: int, bucket: int, capacity: int) -> None:
    """Raise `CorruptMessageError` unless a header fits the computed checksum and the rest."""
    sent_step = int(words[_STEP])
    sent_bucket = int(words[_BUCKET])
    if sent_step != (step & _UINT32_MASK) or sent_bucket != bucket:
        raise CorruptMessageError(
            f"a message of step {sent_step}, bucket {sent_bucket} arrived where step {step}, "
            f"bucket {bucket} was expected: the ranks are out of step"
        )
    count = int(words[COUNT_WORD])
    if count > capacity or checksum != words[_CHECKSUM]:
        raise CorruptMessageError(
            f"the sparse message of step {step}, bucket {bucket} is damaged: its checksum "
            f"({words[_CHECKSUM]}) or its count of entries ({count}, of at most {capacity}) is "
            "wrong"
        )


def _compute_checksums(words: np.ndarray) -> np.ndarray:
    """Sum each row's 32-bit words except its checksum field, modulo 2^32."""
    checksums: np.ndarray = words.sum(axis=1, dtype=np.uint32) - words[:, _CHECKSUM]
    return checksums


def _ceil_div(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def _pad_to_8_bytes(nbytes: int) -> int:
    return 8 * _ceil_div(nbytes, 8)
