"""Saves a replica's parameters once, divided among its ranks, while the model holds an average."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
from torch import Tensor

from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.polling import poll_until
from hpctrain.transport.tensor_collectives import TensorCollectives

_WAIT_AFTER_ERROR_S = 10.0


class ReplicaBackup:
    """Keeps this rank's shard of some tensors, and restores them by an all-gather.

    A rank that raises an exception must not block, since the others may be waiting for it in a
    collective. It waits briefly for them, and otherwise leaves the all-gather to `finish_restore`.

    Args:
        replica: The collectives of the replica's ranks. Construction is collective over them.
    """

    def __init__(self, replica: TensorCollectives) -> None:
        self._replica = replica
        self._comm = replica.comm.duplicate()
        # Each finished `preserving` block has an entry: its barrier and, for each tensor, the views
        # of all shards together with the saved copy of this rank's shard.
        self._pending: list[tuple[AsyncOpHandle, list[tuple[list[Tensor], Tensor]]]] = []

    @contextmanager
    def preserving(self, vectors: Sequence[Tensor]) -> Iterator[None]:
        """Restore 1-D tensors that are equal on all ranks after a `with` block. Collective."""
        shards = (vector.tensor_split(self._comm.size) for vector in vectors)
        saved = [(list(parts), parts[self._comm.rank].clone()) for parts in shards]
        try:
            yield
        except BaseException:
            arrival = self._announce_end(saved)
            deadline_s = time.monotonic() + _WAIT_AFTER_ERROR_S
            poll_until(lambda: arrival.test() or time.monotonic() > deadline_s)
            if arrival.test():
                self.finish_restore()
            raise
        self._announce_end(saved)
        self.finish_restore()

    def finish_restore(self) -> None:
        """Restore the tensors of blocks that have ended. Collective, if there are any."""
        while self._pending:
            arrival, saved = self._pending.pop(0)
            arrival.wait()
            for parts, own in saved:
                parts[self._comm.rank].copy_(own)
                for owner, part in enumerate(parts):
                    self._replica.broadcast(part, owner)

    def _announce_end(self, saved: list[tuple[list[Tensor], Tensor]]) -> AsyncOpHandle:
        arrival = self._comm.iallreduce(np.zeros(1))  # a barrier that does not block
        self._pending.append((arrival, saved))
        return arrival
