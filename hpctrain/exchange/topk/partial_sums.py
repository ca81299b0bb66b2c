"""The residual of an owner or a slice leader: the sums that it has received, but not forwarded."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import SparseEntries
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.state import StridedRange


class BlockCyclicPartition:
    """Block-cyclic partition of a vector: block b belongs to part b modulo `parts`. Local.

    Large elements cluster in some layers, so contiguous parts would get very different numbers of
    them. The block length is a power of two, because shifts are much faster than divisions.

    Args:
        n: Length of the vector.
        parts: Number of parts.
    """

    def __init__(self, n: int, parts: int) -> None:
        # Aim at 16 or more blocks per partition, of at most 1024 elements each.
        ideal_block = n // (16 * parts)
        log2_block = ideal_block.bit_length() - 1
        self._bits = max(0, min(10, log2_block))
        self.n = n
        self.parts = parts
        self.block = 1 << self._bits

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

    def split(
        self, entries: SparseEntries, kernel: ChosenKernel
    ) -> tuple[np.ndarray, RaggedEntries]:
        """Return the (K,) indices of a selection in the order of their parts, and those parts."""
        if kernel == "numba":
            from hpctrain.compress.topk.entries_numba import split_by_part

            arguments = entries.indices_K, entries.values_K, self.n, self._bits, self.parts
            counts_M, indices_K, positions_K, values_K = split_by_part(*arguments)
            return indices_K, RaggedEntries(counts_M, positions_K, values_K)
        order_K, counts_M = self.order_by_part(entries.indices_K)
        indices_K = entries.indices_K[order_K]
        positions_K = self.to_local_indices(indices_K)
        return indices_K, RaggedEntries(counts_M, positions_K, entries.values_K[order_K])

    def join(self, by_part: RaggedEntries, kernel: ChosenKernel) -> tuple[np.ndarray, np.ndarray]:
        """Return the (K,) int64 indices and the values of all parts. With numba, they ascend."""
        counts_M, positions_K, values_K = by_part
        if kernel == "numba":
            from hpctrain.compress.topk.entries_numba import join_parts

            return tuple(join_parts(by_part.edges, positions_K, values_K, self.n, self._bits))
        parts_K = np.arange(self.parts).repeat(counts_M)
        return self.local_to_global_indices(parts_K, positions_K), values_K

    def order_by_part(self, indices_K: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the stable order that sorts indices by their parts, and each part's count."""
        parts_K = (indices_K >> self._bits) % self.parts
        # NumPy sorts integers of up to 16 bits in linear time.
        order_K = parts_K.astype(np.min_scalar_type(self.parts)).argsort(kind="stable")
        return order_K, np.bincount(parts_K, minlength=self.parts)

    def to_local_indices(self, indices_K: np.ndarray) -> np.ndarray:
        """Convert vector indices to positions within their parts, preserving their order."""
        local_blocks_K = (indices_K >> self._bits) // self.parts
        positions: np.ndarray = local_blocks_K << self._bits
        positions |= indices_K & (self.block - 1)
        return positions

    def local_to_global_indices(
        self, part: int | np.ndarray, positions_K: np.ndarray
    ) -> np.ndarray:
        """Convert positions within one part, or within (K,) parts, to indices of the vector."""
        blocks_K = (positions_K >> self._bits) * self.parts + part
        indices: np.ndarray = blocks_K << self._bits
        indices |= positions_K & (self.block - 1)
        return indices


class HoldsPartialSums(SparseCollective):
    """Base class of the collectives that keep a residual for some parts of a shard, on any device.

    A step writes the residual into another tensor, so a rollback needs only the old one.
    """

    def _hold_parts(self, parts: Sequence[int], device: torch.device) -> None:
        """Partition the shard, and create the residual of these parts."""
        self._partition = BlockCyclicPartition(self._n, self._size)
        self._part_length = self._partition.part_length(0)
        self._held_parts = parts
        length = len(parts) * self._part_length
        self._residual_N = torch.zeros(length, dtype=torch.float32, device=device)
        """The held parts, each padded to the longest one."""
        self._before_step_N = self._residual_N
        self._snapshot_N: Tensor | None = None

    def _begin_residual(self, feedback: AnyErrorFeedback) -> Tensor:
        """Return this step's residual as (parts, length), in a reused buffer if there is one."""
        spare_N = self._before_step_N
        if feedback.overwrites_residual:
            spare_N = self._residual_N
        elif spare_N is self._residual_N or spare_N is self._snapshot_N:
            spare_N = torch.empty_like(spare_N)
        self._before_step_N = self._residual_N
        self._residual_N = torch.mul(self._before_step_N, feedback.decay, out=spare_N)
        return self._residual_N.view(-1, self._part_length)

    def unforwarded_sums(self, start: int) -> tuple[Tensor, tuple[StridedRange, ...]]:
        residual_N = self._residual_N if self._snapshot_N is None else self._snapshot_N
        by_part = self._split_by_part(residual_N)
        spans = [self._partition.part_range(part, start) for part in by_part if len(by_part[part])]
        return torch.cat(list(by_part.values())), tuple(spans)

    def load_unforwarded_sums(self, saved_N: Tensor) -> int:
        count = 0
        for held_N in self._split_by_part(self._residual_N).values():
            held_N.copy_(saved_N[count : count + len(held_N)])
            count += len(held_N)
        return count

    def flush_unforwarded_sums(self, total_N: np.ndarray) -> None:
        self.flush_sums_to_tensor(torch.from_numpy(total_N))

    def flush_sums_to_tensor(self, total_N: Tensor) -> None:
        """Move the received but unforwarded sums into `total_N`, on any device. Local."""
        for part, held_N in self._split_by_part(self._residual_N).items():
            positions_N = torch.arange(len(held_N), device=total_N.device)
            total_N.index_add_(0, self._to_indices(part, positions_N), held_N.to(total_N.device))
        self._before_step_N = self._residual_N
        self._residual_N = torch.zeros_like(self._residual_N)

    def revert_step(self, parts: Sequence[slice] | None = None) -> None:
        if parts is None:
            self._residual_N = self._before_step_N
            return
        before = self._split_by_part(self._before_step_N)
        for part, held_N in self._split_by_part(self._residual_N).items():
            held = self._partition.part_range(part, 0)
            for reverted in parts:
                region = slice(held.count_below(reverted.start), held.count_below(reverted.stop))
                held_N[region] = before[part][region]

    def take_residual_snapshot(self) -> None:
        self._snapshot_N = self._residual_N

    def roll_back_residual(self) -> None:
        if self._snapshot_N is not None:
            self._residual_N = self._snapshot_N

    def drop_residual_snapshot(self) -> None:
        self._snapshot_N = None

    def _split_by_part(self, residual_N: Tensor) -> dict[int, Tensor]:
        """Return a view of each held part of a residual, without its padding."""
        rows = zip(self._held_parts, residual_N.chunk(len(self._held_parts)), strict=True)
        return {part: row_N[: self._partition.part_length(part)] for part, row_N in rows}

    def _to_indices(self, owners: int | Tensor, positions: Tensor) -> Tensor:
        """Convert positions within the owners' parts to indices of the shard."""
        block = self._partition.block
        block_starts = positions & -block  # rounds down, because `block` is a power of two
        # For each earlier block of this owner, skip one block of every other owner.
        indices = positions.add(block_starts, alpha=self._size - 1)
        return indices.add_(owners, alpha=block)
