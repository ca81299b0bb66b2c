"""Ring all-reduce over point-to-point messages, bitwise identical to Open MPI's ring.

MPI_Allreduce spins while it waits for the network, and Open MPI's non-blocking all-reduce adds in
another order. This ring lets the caller sleep between polls. The vector is cut into one block per
rank. The sum of block r starts at rank r and travels once around the ring (reduce-scatter), and
then the finished sums travel around again (all-gather).

Source: Patarasuk and Yuan 2009, "Bandwidth optimal all-reduce algorithms for clusters of
workstations".
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from hpctrain.state import shard_bounds


@np.errstate(all="ignore")
def ring_allreduce(
    vector_N: np.ndarray,
    scratch_B: np.ndarray,
    rank: int,
    size: int,
    pass_along: Callable[[np.ndarray, np.ndarray], None],
) -> None:
    """Sum a vector over all ranks in place. Collective.

    Args:
        vector_N: (N,) contiguous.
        scratch_B: At least ceil(N / size) elements of the same dtype.
        rank: This rank.
        size: The number of ranks.
        pass_along: Sends its first array to the next rank, and fills its second from the previous.
    """
    blocks = [vector_N[slice(*shard_bounds(len(vector_N), r, size))] for r in range(size)]
    for step in range(size - 1):
        block = blocks[(rank - step - 1) % size]
        arriving = scratch_B[: len(block)]
        pass_along(blocks[(rank - step) % size], arriving)
        block += arriving
    for step in range(size - 1):
        pass_along(blocks[(rank + 1 - step) % size], blocks[(rank - step) % size])
