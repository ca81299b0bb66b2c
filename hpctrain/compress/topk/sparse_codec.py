"""The layout of sparse messages of a fixed size, and their headers.

A message has a 32-byte header and space for `capacity` elements of a vector of length `n`. The
encodings are:

    index "uint32"    4 bytes per element
    index "block16"   2 bytes per element, its offset in a block of 65,536, plus 4 bytes per block
                      for its number of elements; indices must ascend
    index "elias_fano" 6.25 bits per element at a density of 5%, and 9.4 at 1%; indices must ascend
    index "none"      0 bytes; the receiver knows the indices
    value "float32"   4 bytes
    value "float16"   2 bytes; scaled by a power of two so that the largest value fills the range,
                      which keeps 11 bits of every value down to 2^-14 of the largest
    value "bfloat16"  2 bytes, 8 significant bits
    value "sign"      1 bit; the mean magnitude is sent once per message (Khirirat et al. 2020,
                      arXiv 2003.06377: sparsification with quantization, at its optimal scale)
    value "log4"      4 bits: a sign, and one of eight magnitudes in geometric steps
    value "none"      0 bytes; indices only

A codec's `encode` returns the values as the receiver will decode them, so that the sender can keep
the rounding error in its residual. `compact_formats.py` describes "elias_fano" and "log4".
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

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
