"""Chooses the rank that orthogonalizes each matrix. Everything is local and pure.

That rank is the matrix's owner. By default it is the rank that holds the middle element of the
matrix's largest shard. The owners thus get equal work as far as whole matrices allow, and a matrix
that lies on a single rank is not sent. Several ranks of one replica may then happen to receive
large pieces over the same link. Balancing reassigns some of those matrices to other replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

Pieces = dict[int, int]
"""Maps each replica that holds part of a matrix to that part's size, in replica order."""

_MAX_OVER_MEAN = 2
_NEGLIGIBLE_ELEMENTS = 1 << 22
"""Balancing adds traffic, so it skips a replica that receives at most this many elements."""


def count_overlaps(where: slice, slices: Sequence[slice]) -> Pieces:
    """Return how many elements of a range lie in each slice that holds some."""
    lengths = (min(where.stop, part.stop) - max(where.start, part.start) for part in slices)
    return {rank: length for rank, length in enumerate(lengths) if length > 0}


def assign_owners(
    matrices: Sequence[Sequence[Pieces]], n_replicas: int, *, balanced: bool
) -> list[tuple[int, int]]:
    """Return the (replica, shard) that owns each matrix, given its pieces in every shard."""
    replicas = []
    shards = []
    for number, by_shard in enumerate(matrices):
        sizes = [sum(pieces.values()) for pieces in by_shard]
        largest = [shard for shard, size in enumerate(sizes) if size == max(sizes)]
        # Break ties between equally large shards round-robin.
        shards.append(largest[number % len(largest)])
        replicas.append(_find_middle(by_shard[shards[-1]]))
    if balanced:
        held: list[Counter[int]] = []
        for by_shard in matrices:
            elements_by_replica: Counter[int] = Counter()
            for pieces in by_shard:
                elements_by_replica += Counter(pieces)
            held.append(elements_by_replica)
        _balance(replicas, held, n_replicas)
    return list(zip(replicas, shards, strict=True))


def _find_middle(pieces: Pieces) -> int:
    """Return the replica whose piece holds the middle element, or 0 if there are no pieces."""
    remaining = sum(pieces.values()) // 2
    for replica, length in pieces.items():
        remaining -= length
        if remaining < 0:
            return replica
    return 0


def _balance(owners: list[int], held: Sequence[Counter[int]], n_replicas: int) -> None:
    """Reassign matrices in place until no replica receives more than twice the mean volume.

    Balancing stops early if no reassignment lowers the busiest replica's load.
    """
    sizes = [pieces.total() for pieces in held]

    def fetched(matrix: int, replica: int) -> int:
        return sizes[matrix] - held[matrix][replica]

    loads = [0] * n_replicas
    for matrix, owner in enumerate(owners):
        loads[owner] += fetched(matrix, owner)
    limit = max(_MAX_OVER_MEAN * sum(loads) / n_replicas, _NEGLIGIBLE_ELEMENTS)
    while max(loads) > limit:
        busiest = loads.index(max(loads))
        # Move one matrix away from the busiest replica. Choose the matrix and the new owner so that
        # the new owner's resulting load is smallest.
        load, matrix, taker = min(
            (loads[replica] + fetched(matrix, replica), matrix, replica)
            for matrix, owner in enumerate(owners)
            if owner == busiest and fetched(matrix, owner)
            for replica in range(n_replicas)
        )
        if load >= loads[busiest]:
            return
        loads[busiest] -= fetched(matrix, busiest)
        loads[taker] = load
        owners[matrix] = taker
