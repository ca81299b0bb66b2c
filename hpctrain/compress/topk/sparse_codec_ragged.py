"""Encodes and decodes many sparse messages at once on a CPU, from one list of entries.

A rank may have a message for every node of the job, so the number of NumPy calls does not depend on
the number of messages. The wire format is that of `sparse_codec.py`, whose `seal_messages` and
`validate_messages` write and check the headers. The compact formats need a subclass, which
`make_ragged_codec` in `sparse_codec_compact.py` chooses.

Shapes: M messages, K entries of all messages, C entries of a message's capacity, B bytes.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch

from hpctrain.compress.topk.sparse_codec import (
    BLOCK_BITS,
    COUNT_WORD,
    FINITE_WORD,
    SCALE_WORD,
    SparseEncoding,
)

_EXPONENT_MASK = np.uint32(0x7F800000)
"""The exponent bits of a float32. Keeping only these rounds down to a power of two."""
_HALF_DTYPES = {"float16": torch.float16, "bfloat16": torch.bfloat16}


class RaggedEntries(NamedTuple):
    """The entries of M sparse vectors, one vector after the other."""

    counts_M: np.ndarray
    positions_K: np.ndarray
    """The index of each entry within its vector; ascending within a vector."""
    values_K: np.ndarray
    """Finite float32 values."""

    @property
    def edges(self) -> np.ndarray:
        """The (M + 1,) int64 numbers of the entries before each vector, and of all entries."""
        edges = np.zeros(len(self.counts_M) + 1, np.int64)
        self.counts_M.cumsum(out=edges[1:])
        return edges


class RaggedSparseCodec:
    """Converts between `RaggedEntries` and (M, B) uint8 messages that have indices and values.

    Args:
        n: Length of the dense vectors.
        capacity: Maximum number of entries in a message.
        coding: The wire formats of indices and values.
    """

    def __init__(self, n: int, capacity: int, coding: SparseEncoding) -> None:
        self.n = n
        self.capacity = capacity
        self.coding = coding
        self.nbytes = coding.message_nbytes(n, capacity)
        self._block_counts, self._indices, self._values = coding.message_sections(n, capacity)
        self._index_dtype = np.uint32 if coding.index == "uint32" else np.uint16

    def encode(self, entries: RaggedEntries) -> tuple[np.ndarray, np.ndarray]:
        """Return the messages, and the (K,) values as the receivers will decode them."""
        counts_M, positions_K, values_K = entries
        n_messages = len(counts_M)
        messages_MB = np.zeros((n_messages, self.nbytes), np.uint8)
        words = messages_MB.view(np.uint32)
        words[:, COUNT_WORD] = counts_M
        words[:, FINITE_WORD] = True
        used = self._find_used(counts_M)

        # A cast to 16 bits keeps the offset within the block.
        indices_MC = messages_MB[:, self._indices].view(self._index_dtype)
        indices_MC[used] = positions_K.astype(self._index_dtype)
        if self.coding.index == "block16":
            by_block = messages_MB[:, self._block_counts].view(np.uint32)
            span = by_block.shape[1] << BLOCK_BITS
            # Shifting each message's positions behind the last one's makes them all ascend.
            shifted_K = positions_K + _repeat(np.arange(n_messages) * span, counts_M)
            firsts = shifted_K.searchsorted(np.arange(by_block.size + 1) << BLOCK_BITS)
            by_block[:] = (firsts[1:] - firsts[:-1]).reshape(by_block.shape)

        section = messages_MB[:, self._values]
        if self.coding.value == "float32":
            section.view(np.float32)[used] = values_K
            return messages_MB, values_K
        # torch converts to and from half precision ten times faster than NumPy.
        if self.coding.value == "bfloat16":  # it has the range of float32, and so no scale
            halves_K = torch.from_numpy(values_K).bfloat16()
            section.view(np.int16)[used] = halves_K.view(torch.int16).numpy()
            return messages_MB, halves_K.float().numpy()
        scales_M = self._choose_scales(counts_M, values_K)
        words.view(np.float32)[:, SCALE_WORD] = scales_M
        scales_K = _repeat(scales_M, counts_M)
        if self.coding.value == "sign":
            is_negative_MC = np.zeros((n_messages, self.capacity), np.bool_)
            is_negative_MC[used] = values_K < 0.0
            section[:] = np.packbits(is_negative_MC, axis=1, bitorder="little")
            return messages_MB, np.where(values_K < 0.0, -scales_K, scales_K)
        halves_K = torch.from_numpy(values_K / scales_K).half()
        section.view(np.int16)[used] = halves_K.view(torch.int16).numpy()
        return messages_MB, halves_K.float().numpy() * scales_K

    def decode(self, messages_MB: np.ndarray) -> RaggedEntries:
        """Return the entries of validated messages, with int64 positions."""
        words = messages_MB.view(np.uint32)
        counts_M = words[:, COUNT_WORD].astype(np.int64)
        used = self._find_used(counts_M)

        positions_K = messages_MB[:, self._indices].view(self._index_dtype)[used].astype(np.int64)
        if self.coding.index == "block16":
            by_block = messages_MB[:, self._block_counts].view(np.uint32)
            blocks = np.arange(by_block.size) % by_block.shape[1]
            positions_K += (blocks << BLOCK_BITS).repeat(by_block.reshape(-1))

        section = messages_MB[:, self._values]
        if self.coding.value == "float32":
            return RaggedEntries(counts_M, positions_K, section.view(np.float32)[used].copy())
        scales_K = _repeat(words.view(np.float32)[:, SCALE_WORD], counts_M)
        if self.coding.value == "sign":
            bits_MC = np.unpackbits(section, axis=1, count=self.capacity, bitorder="little")
            values_K = np.where(bits_MC[used], -scales_K, scales_K)
        else:
            bits_K = torch.from_numpy(section.view(np.int16)[used])
            values_K = bits_K.view(_HALF_DTYPES[self.coding.value]).float().numpy()
            if self.coding.value == "float16":
                values_K *= scales_K
        return RaggedEntries(counts_M, positions_K, values_K)

    def _find_used(self, counts_M: np.ndarray) -> np.ndarray | tuple[int, slice]:
        """Return the index of the K entries in an (M, C) matrix, which leaves out the padding."""
        if counts_M.max() > self.capacity:
            raise ValueError(f"the entries do not fit messages of {self.capacity}: {counts_M}")
        if len(counts_M) == 1:  # several times faster than a mask
            return 0, slice(counts_M[0])
        return np.arange(self.capacity) < counts_M[:, None]

    def _choose_scales(self, counts_M: np.ndarray, values_K: np.ndarray) -> np.ndarray:
        """Return each message's float32 scale, as `BatchedSparseCodec` chooses it."""
        scales_M = np.zeros(len(counts_M), np.float32)
        has_entries_M = counts_M > 0
        starts = (counts_M.cumsum() - counts_M)[has_entries_M]
        magnitudes_K = np.abs(values_K)
        if self.coding.value == "sign":
            sums = np.add.reduceat(magnitudes_K, starts, dtype=np.float64)
            scales_M[has_entries_M] = sums / counts_M[has_entries_M]
        else:
            scales_M[has_entries_M] = np.maximum.reduceat(magnitudes_K, starts)
            powers_M = (scales_M.view(np.uint32) & _EXPONENT_MASK).view(np.float32)
            scales_M[:] = np.maximum(powers_M, 2.0**-106) * 2.0**-14
        return scales_M


def _repeat(values_M: np.ndarray, counts_M: np.ndarray) -> np.ndarray:
    """Return each message's value for all of its entries, or a single one that broadcasts."""
    return values_M if len(counts_M) == 1 else values_M.repeat(counts_M)
