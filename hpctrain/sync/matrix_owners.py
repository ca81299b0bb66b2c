"""Gathers each matrix of a reduce-scattered vector on one rank, and scatters the result back.

That rank, the matrix's owner, orthogonalizes it. A matrix may be spread over several replicas, and
over several ranks (shards) of each. It is gathered first between the replicas, and then within the
owner's replica. The pieces are sent in bfloat16, over NCCL if available. `owner_assignment.py`
chooses the owners.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from hpctrain.sync.hidden_matrices import MatrixRange
from hpctrain.sync.owner_assignment import assign_owners, count_overlaps
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.transport.tensor_collectives import TensorCollectives

_BATCH_ELEMENTS = 1 << 25
"""Number of gathered elements at which an owner's batch of matrices is full, to bound memory."""


@dataclass(frozen=True)
class _Route:
    """The ranks that hold a vector's consecutive pieces, and the root that gathers them."""

    root: int
    lengths: dict[int, int]
    """The length of each rank's piece, in the vector's order. Empty pieces are left out."""

    @property
    def travels(self) -> bool:
        """True if a piece lies on another rank than the root."""
        return any(rank != self.root for rank in self.lengths)

    def locate_foreign(self, whole_N: Tensor) -> dict[int, Tensor]:
        """Return the views of the joined vector that come from other ranks than the root."""
        views = zip(self.lengths, whole_N.split(list(self.lengths.values())), strict=True)
        return {rank: view for rank, view in views if rank != self.root}


@dataclass(frozen=True)
class _Matrix:
    position: int
    rows: int
    own: slice
    """The matrix's range in this rank's slice of the vector."""
    between_replicas: _Route
    within_replica: _Route


class MatrixOwners:
    """Assigns each matrix to one rank. Construction is collective over the group.

    Args:
        matrices: The matrices of the payload.
        slices: The range of the payload that each rank of `members.across` holds.
        members: The rule's replicas.
        balanced: Move matrices away from the replicas that would receive the most data. This
            changes which pieces are rounded to bfloat16.
    """

    def __init__(
        self,
        matrices: Sequence[MatrixRange],
        slices: Sequence[slice],
        members: ReplicaGroup,
        *,
        balanced: bool = False,
    ) -> None:
        self._replica = members.rank
        self._across = members.connect(members.across) if members.across else None
        self._shards = members.connect(members.shards)
        pieces = [count_overlaps(matrix.where, slices) for matrix in matrices]
        # JSON has no integer keys, so the lengths travel as pairs. Afterward,
        # by_matrix[matrix][shard][replica] is the number of elements that lie there.
        reports = members.shards.allgather_json([list(lengths.items()) for lengths in pieces])
        by_matrix = [list(map(dict, by_shard)) for by_shard in zip(*reports, strict=True)]
        owners = assign_owners(by_matrix, members.size, balanced=balanced)
        first = slices[members.rank].start
        self._matrices = []
        for number, (matrix, lengths) in enumerate(zip(matrices, pieces, strict=True)):
            replica, shard = owners[number]
            sizes = {s: sum(held.values()) for s, held in enumerate(by_matrix[number]) if held}
            start = max(matrix.where.start - first, 0)
            own = slice(start, start + lengths.get(members.rank, 0))
            between_replicas = _Route(replica, lengths)
            within_replica = _Route(shard, sizes)
            self._matrices.append(
                _Matrix(matrix.position, matrix.rows, own, between_replicas, within_replica)
            )

    def transform(
        self, slice_L: Tensor, apply: Callable[[Tensor], None], is_chosen: Callable[[int], bool]
    ) -> None:
        """Run `apply` on each matrix at its owner, in place. Collective over the group.

        Args:
            slice_L: This rank's slice of the vector, which gets its part of the results.
            apply: Changes an (m, n) matrix in place.
            is_chosen: Returns True for the indices of the parameters to transform; it must agree on
                all ranks.
        """
        matrices = [matrix for matrix in self._matrices if is_chosen(matrix.position)]
        outer = [(matrix.between_replicas, slice_L[matrix.own]) for matrix in matrices]
        # A rank without a shard has no pieces, but NCCL needs every rank of the replica to join the
        # collectives below.
        if self._across is None:
            # The empty `slice_L` serves as this rank's part of each matrix that its replica owns.
            parts = {
                i: slice_L for i, (route, _) in enumerate(outer) if route.root == self._replica
            }
        else:
            parts = _gather(self._across, outer)
        for batch in _divide_into_batches({i: matrices[i].within_replica for i in parts}):
            self._transform_within_replica([(matrices[i], parts[i]) for i in batch], apply)
        if self._across is not None:
            _scatter(self._across, outer, parts)

    def _transform_within_replica(
        self, parts: Sequence[tuple[_Matrix, Tensor]], apply: Callable[[Tensor], None]
    ) -> None:
        """Gather, transform and scatter matrices within a replica. Collective over its shards."""
        inner = [(matrix.within_replica, part) for matrix, part in parts]
        wholes = _gather(self._shards, inner)
        for index, whole_N in wholes.items():
            matrix, _ = parts[index]
            apply(whole_N.view(matrix.rows, -1))
        _scatter(self._shards, inner, wholes)


def _divide_into_batches(routes: dict[int, _Route]) -> list[list[int]]:
    """Split the routes' keys into batches, limiting the elements that each root gathers."""
    batches: dict[int, list[int]] = defaultdict(list)
    batch_of_root: Counter[int] = Counter()
    elements_of_root: Counter[int] = Counter()
    for key, route in routes.items():
        # A matrix that is already on its root needs no receive buffer.
        if not route.travels:
            batches[0].append(key)
            continue
        batches[batch_of_root[route.root]].append(key)
        elements_of_root[route.root] += sum(route.lengths.values())
        if elements_of_root[route.root] >= _BATCH_ELEMENTS:
            batch_of_root[route.root] += 1
            elements_of_root[route.root] = 0
    return list(batches.values())


def _gather(links: TensorCollectives, pieces: Sequence[tuple[_Route, Tensor]]) -> dict[int, Tensor]:
    """Return, by index, the joined vectors whose root is this rank. Collective."""
    wholes: dict[int, Tensor] = {}
    sends: list[tuple[int, Tensor]] = []
    receives: list[tuple[int, Tensor]] = []
    for index, (route, piece) in enumerate(pieces):
        if route.root != links.comm.rank:
            if len(piece):
                sends.append((route.root, piece))
        elif not route.travels:
            wholes[index] = piece
        else:
            wholes[index] = whole_N = piece.new_empty(sum(route.lengths.values()))
            _own_part(route, whole_N, len(piece)).copy_(piece)
            receives += route.locate_foreign(whole_N).items()
    if any(route.travels for route, _ in pieces):
        _, any_piece = pieces[0]
        _transfer(links, sends, receives, any_piece.device)
    return wholes


def _scatter(
    links: TensorCollectives, pieces: Sequence[tuple[_Route, Tensor]], wholes: dict[int, Tensor]
) -> None:
    """Copy the results of `_gather` back into the pieces. Collective."""
    sends: list[tuple[int, Tensor]] = []
    receives: list[tuple[int, Tensor]] = []
    for index, (route, piece) in enumerate(pieces):
        if route.root != links.comm.rank:
            if len(piece):
                receives.append((route.root, piece))
        elif wholes[index] is not piece:
            piece.copy_(_own_part(route, wholes[index], len(piece)))
            sends += route.locate_foreign(wholes[index]).items()
    if any(route.travels for route, _ in pieces):
        _, any_piece = pieces[0]
        _transfer(links, sends, receives, any_piece.device)


def _own_part(route: _Route, whole_N: Tensor, length: int) -> Tensor:
    start = sum(size for rank, size in route.lengths.items() if rank < route.root)
    return whole_N[start : start + length]


def _transfer(
    links: TensorCollectives,
    sends: Sequence[tuple[int, Tensor]],
    receives: Sequence[tuple[int, Tensor]],
    device: torch.device,
) -> None:
    """Send and receive (rank, vector) pairs in bfloat16, as one all-to-all. Collective."""
    sources, send_counts = _sort_by_rank(sends, links.comm.size)
    targets, receive_counts = _sort_by_rank(receives, links.comm.size)
    outgoing = torch.empty(sum(send_counts), dtype=torch.bfloat16, device=device)
    for in_bfloat16, source in zip(outgoing.split(list(map(len, sources))), sources, strict=True):
        in_bfloat16.copy_(source)
    incoming = links.exchange_rows(outgoing, send_counts, receive_counts)
    for in_bfloat16, target in zip(incoming.split(list(map(len, targets))), targets, strict=True):
        target.copy_(in_bfloat16)


def _sort_by_rank(pairs: Sequence[tuple[int, Tensor]], size: int) -> tuple[list[Tensor], list[int]]:
    """Return the vectors of (rank, vector) pairs by rank, and each rank's number of elements."""
    counts = [0] * size
    for rank, vector in pairs:
        counts[rank] += len(vector)
    return [vector for _, vector in sorted(pairs, key=lambda pair: pair[0])], counts
