"""The shard of the flat parameter vector that one optimizer updates on this rank.

With `optimizer.sharded`, each rank has a different shard. If an [[optimizer.group]] has its own
optimizer, the main optimizer's shard is the remaining parameters, the same on all ranks.

Source: Rajbhandari et al. 2020, ZeRO, arXiv 1910.02054, stage 1. ZeRO splits the flat vector once;
here each gradient bucket is split, so that its reduce-scatter overlaps the backward pass.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.params import vector_ops
from hpctrain.state import FlatVectorLayout, StridedRange
from hpctrain.transport.communicator import Communicator


class ParameterShard:
    """The slices of the flat parameter vector that an optimizer updates on this rank.

    All methods except `global_norm` are local.

    Args:
        slices: Ascending, disjoint and non-empty.
        comm: The ranks whose shards make up the full vector; None if all have the same shard.
    """

    def __init__(self, slices: Sequence[slice], comm: Communicator | None) -> None:
        self.slices = tuple(slices)
        self.size = sum(piece.stop - piece.start for piece in slices)
        self._comm = comm

    def checkpoint_layout(self) -> FlatVectorLayout | None:
        """Describe which ranges of the flat parameter vector this rank saves in a checkpoint.

        Returns None if all ranks have the same shard.
        """
        if self._comm is None:
            return None
        spans = tuple(StridedRange.contiguous(piece.start, piece.stop) for piece in self.slices)
        return FlatVectorLayout(party=0, parties=1, spans=spans)

    def overlapping_slices(self, region: slice) -> Iterator[tuple[slice, slice]]:
        """Yield the parts of a range of the flat parameter vector that lie in this rank's shard.

        Each part is a pair of slices: into the full vector, and into the shard's own storage.
        """
        offset = 0
        for piece in self.slices:
            start = max(piece.start, region.start)
            stop = min(piece.stop, region.stop)
            if start < stop:
                first = offset + start - piece.start
                yield slice(start, stop), slice(first, first + stop - start)
            offset += piece.stop - piece.start

    def global_norm(self, vector_P: Tensor) -> float:
        """Return the Euclidean norm of a vector that is sharded over the ranks. Collective."""
        parts = [vector_ops.norm(vector_P[piece]) for piece in self.slices]
        squares = np.zeros(1)
        if parts:
            squares[0] = float(torch.stack(parts).square().sum())
        if self._comm is not None:
            self._comm.allreduce(squares)
        return math.sqrt(squares[0])
