"""The part of the parameters that an optimiser updates.

Where ranks divide its memory each has a part. Where an [[optimiser.group]] has an optimiser of its
own, the table's updates the rest, on all ranks alike.

Source: Rajbhandari et al. 2020, ZeRO, arXiv 1910.02054, stage 1. There the flat vector is cut once
for all ranks; here each bucket of the exchange is, so that its sum can be on its way to its owners
while backward still computes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.models import vector_ops
from hpctrain.state import Pieces, Span
from hpctrain.transport.communicator import Communicator


class ParameterShard:
    """Entries of the flat vector. All methods are local but `norm`.

    Args:
        slices: Ascending, apart, none empty.
        comm: The ranks whose shards are the whole vector; None where all have the same shard.
    """

    def __init__(self, slices: Sequence[slice], comm: Communicator | None) -> None:
        self.slices = tuple(slices)
        self.size = sum(where.stop - where.start for where in slices)
        self._comm = comm

    def placed(self) -> Pieces | None:
        """Where the entries lie, for a checkpoint; None where all ranks have the same shard."""
        if self._comm is None:
            return None
        return Pieces(0, 1, tuple(Span.whole(where.start, where.stop) for where in self.slices))

    def within(self, outer: slice) -> Iterator[tuple[slice, slice]]:
        """The entries of `outer` that are in this shard, in the flat vector and in the shard."""
        before = 0
        for where in self.slices:
            start, stop = max(where.start, outer.start), min(where.stop, outer.stop)
            if start < stop:
                first = before + start - where.start
                yield slice(start, stop), slice(first, first + stop - start)
            before += where.stop - where.start

    def norm(self, vector_P: Tensor) -> float:
        """Collective. The Euclidean norm of a vector of which each rank holds its shard."""
        parts = [vector_ops.norm(vector_P[where]) for where in self.slices]
        squares = np.zeros(1)
        if parts:
            squares[0] = float(torch.stack(parts).square().sum())
        if self._comm is not None:
            self._comm.allreduce(squares)
        return math.sqrt(squares[0])
