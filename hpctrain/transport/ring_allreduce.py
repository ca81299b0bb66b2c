"""Ring all-reduce over point-to-point messages, bitwise identical to Open MPI's ring.

MPI_Allreduce spins while it waits for the network, and Open MPI's non-blocking all-reduce adds in
another order. This ring lets the caller sleep between polls. The vector is cut into one block per
rank. The sum of block r starts at rank r and travels once around the ring (reduce-scatter), and
then the finished sums travel around again (all-gather). The two halves of the blocks travel in
turns, so that the link carries one half while a rank wakes up and adds the other.

Source: Patarasuk and Yuan 2009, "Bandwidth optimal all-reduce algorithms for clusters of
workstations".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from hpctrain.state import shard_bounds

MIN_BLOCK_BYTES = 1 << 17
"""For smaller blocks, the time that Python spends on each message outweighs the saved spinning."""

Wait = Callable[[], None]
StartTransfer = Callable[[np.ndarray, np.ndarray], Wait]
"""Starts sending its first array to the next rank and filling its second from the previous rank.
Returns a function that waits for both. Transfers must be matched in the order of their starts.
"""


@np.errstate(all="ignore")
def ring_allreduce(
    vector_N: np.ndarray, scratch_B: np.ndarray, rank: int, size: int, start: StartTransfer
) -> None:
    """Sum a vector over all ranks in place. Collective.

    Args:
        vector_N: (N,) contiguous.
        scratch_B: At least ceil(N / size) elements of the same dtype.
        rank: This rank.
        size: The number of ranks.
        start: Passes data along the ring.
    """
    blocks = [vector_N[slice(*shard_bounds(len(vector_N), r, size))] for r in range(size)]
    middle = len(blocks[0]) // 2
    rings = [
        _run_ring([block[half] for block in blocks], scratch_B[half], rank, start)
        for half in (slice(middle), slice(middle, None))
    ]
    pending = deque((ring, next(ring, None)) for ring in rings)
    while pending:
        ring, wait = pending.popleft()
        if wait is not None:
            wait()
            pending.append((ring, next(ring, None)))


def _run_ring(
    blocks: Sequence[np.ndarray], scratch_B: np.ndarray, rank: int, start: StartTransfer
) -> Iterator[Wait]:
    """Sum each block over the ranks in place, and yield each transfer to be waited for."""
    size = len(blocks)
    for step in range(size - 1):
        block = blocks[(rank - step - 1) % size]
        arriving = scratch_B[: len(block)]
        yield start(blocks[(rank - step) % size], arriving)
        block += arriving
    for step in range(size - 1):
        yield start(blocks[(rank + 1 - step) % size], blocks[(rank - step) % size])
