"""Chooses the rank that orthogonalizes each matrix. Everything is local and pure.

The owner is the rank that holds the matrix's middle. So the owners get equal shares as far as whole
matrices allow, and a matrix within one slice does not travel. By chance, several ranks of one
replica may then fetch large pieces over the same link; balancing hands some of these on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

Pieces = dict[int, int]
"""The number of a matrix's elements in each replica that holds some, in ascending order."""

_MAX_OVER_MEAN = 2
_NEGLIGIBLE_ELEMENTS = 1 << 22
"""A replica that receives at most so many is not relieved, since that adds to the total bytes."""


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
        # Shards with equally large parts take turns.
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
    """Change owners in place until none receives over twice the mean, or no move relieves it."""
    sizes = [pieces.total() for pieces in held]

    def fetched(matrix: int, replica: int) -> int:
        return sizes[matrix] - held[matrix][replica]

    loads = [0] * n_replicas
    for matrix, owner in enumerate(owners):
        loads[owner] += fetched(matrix, owner)
    limit = max(_MAX_OVER_MEAN * sum(loads) / n_replicas, _NEGLIGIBLE_ELEMENTS)
    while max(loads) > limit:
        busiest = loads.index(max(loads))
        # Of all moves that relieve the busiest replica, take the one whose taker ends lowest.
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
