"""Cuts a gradient shard into the parts that its owners sum.

An element has an index in the shard, and a position in its part.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.select import SparseEntries
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries
from hpctrain.state import StridedRange

_Integers = TypeVar("_Integers", np.ndarray, Tensor)


class BlockCyclicPartition:
    """Block-cyclic partition of a vector: block b belongs to part b modulo `parts`. Local.

    Large elements cluster in some layers, so contiguous parts would get very different numbers of
    them. The block length is a power of two, because shifts are much faster than divisions.

    Args:
        n: Length of the vector.
        parts: Number of parts.

    Attributes:
        bits: The binary logarithm of `block`.
        longest: The length of part 0, to which messages and sums of the others are padded.
    """

    def __init__(self, n: int, parts: int) -> None:
        # Aim at 16 or more blocks per partition, of at most 1024 elements each.
        ideal_block = n // (16 * parts)
        log2_block = ideal_block.bit_length() - 1
        self.bits = max(0, min(10, log2_block))
        self.n = n
        self.parts = parts
        self.block = 1 << self.bits
        self.longest = self.part_length(0)

    def part_length(self, part: int) -> int:
        """Return how many of the vector's elements belong to the given part of the partition."""
        rounds, rest = divmod(self.n, self.block * self.parts)
        return rounds * self.block + min(max(rest - part * self.block, 0), self.block)

    def part_range(self, part: int, start: int) -> StridedRange:
        """Return the indices of one part, for a vector that begins at index `start`."""
        stride = self.block * self.parts
        return StridedRange(start + part * self.block, start + self.n, self.block, stride)

    def part_weights(self, part: int, weights: SelectionWeights | None) -> SelectionWeights | None:
        """Return the selection's weights of one part, given those of the vector."""
        if weights is None:
            return None
        return replace(weights, span=self.part_range(part, weights.span.start))

    def to_positions(self, indices_K: np.ndarray) -> np.ndarray:
        """Convert indices to positions within their parts, preserving their order."""
        blocks_K = (indices_K >> self.bits) // self.parts
        positions_K: np.ndarray = (blocks_K << self.bits) | (indices_K & (self.block - 1))
        return positions_K

    def to_indices(self, parts: int | _Integers, positions: _Integers) -> _Integers:
        """Convert positions within one part, or within a part each, to indices."""
        blocks = (positions >> self.bits) * self.parts + parts
        return (blocks << self.bits) | (positions & (self.block - 1))

    def to_rows(self, vector_N: Tensor, parts: Sequence[int]) -> Tensor:
        """Return a copy of some parts as the rows of a matrix, padded with zeros."""
        padded_N = pad(vector_N, (0, -self.n % (self.parts * self.block)))
        by_part = padded_N.view(-1, self.parts, self.block).transpose(0, 1)
        if len(parts) < self.parts:
            by_part = torch.stack([by_part[part] for part in parts])
        return by_part.flatten(1)[:, : self.longest].contiguous()

    def split(
        self, entries: SparseEntries, kernel: ChosenKernel
    ) -> tuple[np.ndarray, RaggedEntries]:
        """Return the (K,) indices of a selection in the order of their parts, and those parts."""
        if self.parts == 1:
            indices_K = entries.indices_K.astype(np.int64)
            return indices_K, RaggedEntries(np.array([len(indices_K)]), indices_K, entries.values_K)
        if kernel == "numba":
            from hpctrain.compress.topk.entries_numba import split_by_part

            arguments = entries.indices_K, entries.values_K, self.n, self.bits, self.parts
            counts_M, indices_K, positions_K, values_K = split_by_part(*arguments)
            return indices_K, RaggedEntries(counts_M, positions_K, values_K)
        parts_K = (entries.indices_K >> self.bits) % self.parts
        # NumPy sorts integers of up to 16 bits in linear time.
        order_K = parts_K.astype(np.min_scalar_type(self.parts)).argsort(kind="stable")
        counts_M = np.bincount(parts_K, minlength=self.parts)
        indices_K = entries.indices_K[order_K].astype(np.int64)
        positions_K = self.to_positions(indices_K)
        return indices_K, RaggedEntries(counts_M, positions_K, entries.values_K[order_K])

    def join(self, by_part: RaggedEntries, kernel: ChosenKernel) -> tuple[np.ndarray, np.ndarray]:
        """Return the (K,) int64 indices and the values of all parts. With numba, they ascend."""
        counts_M, positions_K, values_K = by_part
        if self.parts == 1:
            return positions_K, values_K
        if kernel == "numba":
            from hpctrain.compress.topk.entries_numba import join_parts

            return tuple(join_parts(by_part.edges, positions_K, values_K, self.n, self.bits))
        return self.to_indices(np.arange(self.parts).repeat(counts_M), positions_K), values_K
