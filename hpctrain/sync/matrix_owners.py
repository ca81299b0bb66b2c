"""Brings each matrix of a reduce-scattered vector to one rank, and its result back.

A matrix may lie in the slices of several replicas, and in the shards of several of their ranks. It
is gathered first between the replicas, and then within the owner's replica. Its owner is the rank
that holds its middle, so the owners get equal shares as far as whole matrices allow, and a matrix
within one slice does not travel. The others travel through host memory in bfloat16.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from hpctrain.sync.hidden_matrices import MatrixRange
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.half_allreduce import tensor_as_uint8


@dataclass(frozen=True)
class _Route:
    """Where the consecutive pieces of a vector lie, and the rank at which they are joined."""

    root: int
    lengths: dict[int, int]
    """The length of each rank's piece, in the vector's order. Empty pieces are left out."""

    def locate_foreign(self, whole_N: Tensor) -> dict[int, Tensor]:
        """Return the views of the joined vector that come from other ranks than the root."""
        views = zip(self.lengths, whole_N.split(list(self.lengths.values())), strict=True)
        return {rank: view for rank, view in views if rank != self.root}


@dataclass(frozen=True)
class _Matrix:
    position: int
    rows: int
    own: slice
    """Its range in this rank's slice."""
    between_replicas: _Route
    within_replica: _Route


class MatrixOwners:
    """Assigns each matrix to one rank. Construction is collective over the replica.

    Args:
        matrices: The matrices of the payload.
        slices: The range of the payload that each rank of `members.across` holds.
        members: The rule's replicas.
    """

    def __init__(
        self, matrices: Sequence[MatrixRange], slices: Sequence[slice], members: ReplicaGroup
    ) -> None:
        self._members = members
        pieces = [_count_overlaps(matrix.where, slices) for matrix in matrices]
        summary = [(sum(lengths.values()), _find_middle(lengths)) for lengths in pieces]
        by_shard = members.shards.allgather_json(summary)
        first = slices[members.rank].start
        self._matrices = []
        for number, (matrix, lengths) in enumerate(zip(matrices, pieces, strict=True)):
            sizes = {
                shard: rows[number][0] for shard, rows in enumerate(by_shard) if rows[number][0]
            }
            largest = [shard for shard, size in sizes.items() if size == max(sizes.values())]
            shard = largest[number % len(largest)]
            start = max(matrix.where.start - first, 0)
            own = slice(start, start + lengths.get(members.rank, 0))
            routes = _Route(by_shard[shard][number][1], lengths), _Route(shard, sizes)
            self._matrices.append(_Matrix(matrix.position, matrix.rows, own, *routes))

    def transform(
        self, slice_L: Tensor, apply: Callable[[Tensor], None], is_chosen: Callable[[int], bool]
    ) -> None:
        """Have each matrix changed in place by its owner. Collective over the group.

        Args:
            slice_L: This rank's slice of the vector, which gets its part of the results.
            apply: Changes an (m, n) matrix in place.
            is_chosen: Says, equally on all ranks, whether a parameter of this index is included.
        """
        across, shards = self._members.across, self._members.shards
        if across is None:
            return
        matrices = [matrix for matrix in self._matrices if is_chosen(matrix.position)]
        outer = [(matrix.between_replicas, slice_L[matrix.own]) for matrix in matrices]
        parts = _gather(across, outer)
        inner = [(matrices[index].within_replica, part) for index, part in parts.items()]
        wholes, rows = _gather(shards, inner), [matrices[index].rows for index in parts]
        for index, whole_N in wholes.items():
            apply(whole_N.view(rows[index], -1))
        _scatter(shards, inner, wholes)
        _scatter(across, outer, parts)


def _count_overlaps(where: slice, slices: Sequence[slice]) -> dict[int, int]:
    """Return how many elements of a range lie in each slice that holds some."""
    lengths = (min(where.stop, part.stop) - max(where.start, part.start) for part in slices)
    return {rank: length for rank, length in enumerate(lengths) if length > 0}


def _find_middle(lengths: dict[int, int]) -> int:
    """Return the rank whose piece holds the middle element, or 0 if there are no pieces."""
    remaining = sum(lengths.values()) // 2
    for rank, length in lengths.items():
        if (remaining := remaining - length) < 0:
            return rank
    return 0


def _gather(comm: Communicator, pieces: Sequence[tuple[_Route, Tensor]]) -> dict[int, Tensor]:
    """Return, by index, the joined vectors whose root is this rank. Collective."""
    wholes: dict[int, Tensor] = {}
    sends: list[tuple[int, Tensor]] = []
    receives: list[tuple[int, Tensor]] = []
    for index, (route, piece) in enumerate(pieces):
        if route.root != comm.rank:
            sends += [(route.root, piece)] if len(piece) else []
        elif route.lengths.keys() <= {comm.rank}:
            wholes[index] = piece
        else:
            wholes[index] = whole_N = piece.new_empty(sum(route.lengths.values()))
            _own_part(route, whole_N, len(piece)).copy_(piece)
            receives += route.locate_foreign(whole_N).items()
    _transfer(comm, sends, receives)
    return wholes


def _scatter(
    comm: Communicator, pieces: Sequence[tuple[_Route, Tensor]], wholes: dict[int, Tensor]
) -> None:
    """Copy the results of `_gather` back into the pieces. Collective."""
    sends: list[tuple[int, Tensor]] = []
    receives: list[tuple[int, Tensor]] = []
    for index, (route, piece) in enumerate(pieces):
        if route.root != comm.rank:
            receives += [(route.root, piece)] if len(piece) else []
        elif wholes[index] is not piece:
            piece.copy_(_own_part(route, wholes[index], len(piece)))
            sends += route.locate_foreign(wholes[index]).items()
    _transfer(comm, sends, receives)


def _own_part(route: _Route, whole_N: Tensor, length: int) -> Tensor:
    start = sum(size for rank, size in route.lengths.items() if rank < route.root)
    return whole_N[start : start + length]


def _transfer(
    comm: Communicator, sends: Sequence[tuple[int, Tensor]], receives: Sequence[tuple[int, Tensor]]
) -> None:
    """Send and receive (rank, vector) pairs in bfloat16. Collective."""
    outgoing = [(rank, vector.bfloat16().cpu()) for rank, vector in sends]
    incoming = [(r, torch.empty(len(v), dtype=torch.bfloat16, device="cpu")) for r, v in receives]
    handles = [comm.irecv(tensor_as_uint8(half), rank) for rank, half in incoming]
    handles += [comm.isend(tensor_as_uint8(half), rank) for rank, half in outgoing]
    for handle in handles:
        handle.wait()
    for (_, vector), (_, half) in zip(receives, incoming, strict=True):
        vector.copy_(half.to(vector.device))
