"""An all-reduce that sums within each node first, so that one copy of a vector leaves the node."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np

from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator

AllReduce = Callable[[Communicator, np.ndarray], None]
"""A collective function that sums a vector in place over a communicator's ranks."""

_WINDOW_BYTES = 1 << 21
"""Maximum bytes of shared memory per rank. Longer vectors are summed block by block."""


class HierarchicalAllreduce:
    """Sums within each node in shared memory, then between the nodes. Collective to create.

    The vector is cut into as many slices as the smallest node has ranks, and local rank i sums
    (owns) slice i. Each rank's shared-memory window has one slot per slice. A rank writes its
    inputs to the slots of the slices that other ranks own, and its finished sum to the slot of its
    own slice.

    Args:
        across: The communicator of the participating ranks.
        n: The length of the longest vector.
    """

    def __init__(self, across: Communicator, n: int) -> None:
        self._across = across
        self._n_slices = min(map(len, across.topology.ranks_by_node))
        itemsize = 8  # of float64, the widest dtype that is summed
        window_elements = min(n, _WINDOW_BYTES // itemsize)
        self._slot_bytes = itemsize * (window_elements // self._n_slices + 1)
        self._window = across.node().window(self._n_slices * self._slot_bytes)
        if across.topology.n_nodes > 1:
            # Create the cross-node communicator now: that is collective, and later only the slice
            # owners call `cross()`.
            across.cross()

    def slices(self, n: int) -> list[slice]:
        """Return the slice of a vector of n elements that each owner sums. Local."""
        return [slice(*shard_bounds(n, owner, self._n_slices)) for owner in range(self._n_slices)]

    def __call__(self, part_K: np.ndarray, by: AllReduce) -> None:
        """Sum a vector in place over all ranks; the result is identical on all. Collective.

        Args:
            part_K: The vector to sum.
            by: The all-reduce to use between nodes.
        """
        node = self._across.node()
        slices = [part_K[where] for where in self.slices(len(part_K))]
        others = [owner for owner in range(self._n_slices) if owner != node.rank]
        is_owner = node.rank < self._n_slices

        # Reduce-scatter within the node: each owner sums its slice, in the order of the ranks.
        for blocks in self._iter_blocks(slices):
            for owner in others:
                self._slot(node.rank, owner, blocks)[:] = blocks[owner]
            self._window.fence()
            if is_owner:
                summands = [self._slot(rank, node.rank, blocks) for rank in range(node.size)]
                summands[node.rank] = blocks[node.rank]
                for summand in summands[1:]:
                    summands[0] += summand
                blocks[node.rank][:] = summands[0]
        if is_owner and self._across.topology.n_nodes > 1:
            by(self._across.cross(), slices[node.rank])

        # All-gather within the node: each owner publishes its sum, and the others copy it.
        for blocks in self._iter_blocks(slices):
            if is_owner:
                self._slot(node.rank, node.rank, blocks)[:] = blocks[node.rank]
            self._window.fence()
            for owner in others:
                blocks[owner][:] = self._slot(owner, owner, blocks)

    def close(self) -> None:
        """Free the shared-memory window. Collective."""
        self._window.close()

    def _iter_blocks(self, slices: list[np.ndarray]) -> Iterator[list[np.ndarray]]:
        """Yield one block of every slice at a time, with a fence between successive blocks."""
        length = self._slot_bytes // slices[0].itemsize
        for start in range(0, len(slices[0]), length):
            if start:
                self._window.fence()
            yield [part[start : start + length] for part in slices]

    def _slot(self, rank: int, owner: int, blocks: list[np.ndarray]) -> np.ndarray:
        """Return the place for the block of `owner` in the shared memory of `rank`."""
        start = owner * self._slot_bytes
        block = blocks[owner]
        return self._window.slices[rank][start : start + block.nbytes].view(block.dtype)
