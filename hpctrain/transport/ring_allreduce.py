"""Ring all-reduce over point-to-point messages, bitwise identical to Open MPI's ring.

MPI_Allreduce spins while it waits for the network, and Open MPI's non-blocking all-reduce adds in
another order. This ring lets the caller sleep between polls. The vector is cut into one block per
rank. The sum of block r starts at rank r and travels once around the ring (reduce-scatter), and
then the finished sums travel around again (all-gather). The two halves of the blocks travel in
turns, so that the link carries one half while a rank wakes up and adds the other.

With P ranks, each phase takes P - 1 steps of one block, so a rank sends 2 (P - 1) / P times the
vector. `MpiCommunicator.allreduce` uses this ring for large sums between nodes over TCP. Horovod
never does: it calls MPI_Allreduce, whose ring `openmpi_tuning.py` or `mpich_ring.py` selects.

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
    blocks = []
    for index in range(size):
        begin, end = shard_bounds(len(vector_N), index, size)
        blocks.append(vector_N[begin:end])

    # Each half has a ring of its own: a generator that pauses whenever it has started a transfer.
    middle = len(blocks[0]) // 2
    pending: deque[tuple[Iterator[Wait], Wait | None]] = deque()
    for half in (slice(middle), slice(middle, None)):
        half_blocks = [block[half] for block in blocks]
        ring = _run_ring(half_blocks, scratch_B[half], rank, start)
        pending.append((ring, next(ring, None)))

    # The rings alternate strictly, so that all ranks start their transfers in the same order.
    while pending:
        ring, wait = pending.popleft()
        if wait is None:  # this ring has finished
            continue
        wait()
        pending.append((ring, next(ring, None)))


def _run_ring(
    blocks: Sequence[np.ndarray], scratch_B: np.ndarray, rank: int, start: StartTransfer
) -> Iterator[Wait]:
    """Sum each block over the ranks in place, and yield each transfer to be waited for."""
    size = len(blocks)

    # Reduce-scatter: add this rank's part to the sum that arrives, and pass it on a step later.
    for step in range(size - 1):
        outgoing = blocks[(rank - step) % size]
        partial_sum = blocks[(rank - step - 1) % size]
        incoming = scratch_B[: len(partial_sum)]
        yield start(outgoing, incoming)
        partial_sum += incoming

    # All-gather: this rank now has the whole sum of block rank + 1, and sends that one first.
    for step in range(size - 1):
        outgoing = blocks[(rank + 1 - step) % size]
        incoming = blocks[(rank - step) % size]
        yield start(outgoing, incoming)
