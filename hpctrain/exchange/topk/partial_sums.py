"""The residual of an owner or a slice leader: the sums that it has received, but not forwarded.

Shapes: L parts that this rank sums, N elements of a part or of the shard.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hpctrain.compress.topk.kernels import HeldParts
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.state import StridedRange


class PartialSums:
    """Holds the sums of some ascending `parts` of a shard, which may be none. Local.

    A step writes them into another tensor, so a rollback needs only the old one.
    """

    def __init__(
        self, partition: BlockCyclicPartition, parts: Sequence[int], device: torch.device
    ) -> None:
        self._partition = partition
        self._parts = parts
        shape = len(parts), partition.longest
        self._sums_LN = torch.zeros(shape, dtype=torch.float32, device=device)
        self._before_step_LN = self._sums_LN
        self._snapshot_LN: Tensor | None = None

    def begin_step(self, *, overwrites: bool) -> Tensor:
        """Return the sums so far, from which the caller must fill those that `find` returns.

        With `overwrites`, both are the same memory, and the step cannot be reverted.
        """
        spare_LN = self._before_step_LN
        if overwrites:
            spare_LN = self._sums_LN
        elif spare_LN is self._sums_LN or spare_LN is self._snapshot_LN:
            spare_LN = torch.empty_like(spare_LN)
        self._before_step_LN = self._sums_LN
        self._sums_LN = spare_LN
        return self._before_step_LN

    def find(self, parts: Sequence[int]) -> HeldParts:
        """Return this step's sums of all parts, or of consecutive ones among them."""
        if len(parts) == len(self._parts):
            return HeldParts(self._sums_LN, parts)
        return HeldParts(self._sums_LN.narrow(0, self._parts.index(parts[0]), len(parts)), parts)

    def for_checkpoint(self, start: int) -> dict[StridedRange, Tensor]:
        """Return the live sums that a rollback would leave, by their ranges in the flat vector.

        The shard begins at the index `start`.
        """
        sums_LN = self._sums_LN if self._snapshot_LN is None else self._snapshot_LN
        by_part = self._split_by_part(sums_LN).items()
        return {
            self._partition.part_range(part, start): sums for part, sums in by_part if len(sums)
        }

    def list_current(self) -> list[Tensor]:
        """Return the live sums after the last step, in the order of `for_checkpoint`."""
        return list(self._split_by_part(self._sums_LN).values())

    def flush_into(self, total_N: Tensor) -> None:
        """Move the sums into a shard's vector, so that a dense all-reduce sends them."""
        if not self._parts:
            return
        for part, sums_N in self._split_by_part(self._sums_LN).items():
            positions_N = torch.arange(len(sums_N), device=total_N.device)
            total_N.index_add_(0, self._partition.to_indices(part, positions_N), sums_N)
        self._before_step_LN = self._sums_LN
        self._sums_LN = torch.zeros_like(self._sums_LN)

    def revert_step(self, regions: Sequence[slice] | None = None) -> None:
        """Undo this step's changes in these slices of the shard; by default everywhere."""
        if regions is None:
            self._sums_LN = self._before_step_LN
            return
        before = self._split_by_part(self._before_step_LN)
        for part, sums_N in self._split_by_part(self._sums_LN).items():
            held = self._partition.part_range(part, 0)
            for region in regions:
                positions = slice(held.count_below(region.start), held.count_below(region.stop))
                sums_N[positions] = before[part][positions]

    def take_residual_snapshot(self) -> None:
        """Note the sums for `roll_back_residual`."""
        self._snapshot_LN = self._sums_LN

    def roll_back_residual(self) -> None:
        """Return to the snapshot, if there is one."""
        if self._snapshot_LN is not None:
            self._sums_LN = self._snapshot_LN

    def drop_residual_snapshot(self) -> None:
        """Make the steps since the snapshot final."""
        self._snapshot_LN = None

    def _split_by_part(self, sums_LN: Tensor) -> dict[int, Tensor]:
        """Return a view of each part's sums, without its padding."""
        rows = zip(self._parts, sums_LN, strict=True)
        return {part: row_N[: self._partition.part_length(part)] for part, row_N in rows}
