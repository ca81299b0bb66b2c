"""Non-blocking message queue over polled two-sided MPI messages.

It needs no one-sided communication, so it works the same with every MPI. `post` starts sending a
copy, and `poll` returns what has arrived. MPI makes progress only while a rank is inside an MPI
call; polling once per step is enough.
"""

from __future__ import annotations

from collections import deque

import numpy as np

from hpctrain.transport.communicator_base import (
    CommunicatorBase,
    as_uint8_view,
    check_contiguous_array,
    time_communication,
)
from hpctrain.transport.mpi import large_counts
from hpctrain.transport.mpi.load_library import MPI
from hpctrain.transport.mpi.resource_cleanup import register_for_cleanup

_Message = tuple[int, np.ndarray]


class MpiMailbox:
    """Non-blocking message queue between ranks, built on MPI_Isend and MPI_Improbe.

    Args:
        owner: The communicator that created it, which counts its bytes and seconds.
        comm: An mpi4py communicator that only this mailbox uses.
    """

    def __init__(self, owner: CommunicatorBase, comm: MPI.Intracomm) -> None:
        self._owner = owner
        self._channel = _PendingMpiMessages(comm)
        register_for_cleanup(comm, [self], self._channel.close)

    def post(self, dest: int, payload: np.ndarray) -> None:
        check_contiguous_array(payload)
        copy = as_uint8_view(payload).copy()
        with time_communication(self._owner.ledger):
            self._channel.post(dest, copy)
        self._owner.count_p2p_bytes_sent(dest, payload.nbytes)

    def poll(self) -> list[_Message]:
        with time_communication(self._owner.ledger):
            return self._channel.poll()

    def drain(self) -> list[_Message]:
        with time_communication(self._owner.ledger):
            return self._channel.drain()


class _PendingMpiMessages:
    """The unfinished MPI sends and receives of a non-blocking message queue between ranks.

    They are kept alive until all ranks close the queue together.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm
        self._sends: list[tuple[MPI.Request, np.ndarray]] = []
        self._receives: deque[tuple[MPI.Request, int, np.ndarray]] = deque()
        self._segments: dict[int, list[np.ndarray]] = {}
        """For each source, the segments that have arrived of a message too large for MPI."""
        self._n_posted = np.zeros(comm.Get_size(), np.int64)
        self._n_arrived = np.zeros(comm.Get_size(), np.int64)

    def post(self, dest: int, payload: np.ndarray) -> None:
        self._sends = [(request, data) for request, data in self._sends if not request.Test()]
        for part in large_counts.split_into_segments(payload):
            self._sends.append((self._comm.Isend((part, MPI.BYTE), dest), part))
        self._n_posted[dest] += 1

    def poll(self) -> list[_Message]:
        self._sends = [(request, data) for request, data in self._sends if not request.Test()]
        return self._receive_arrived_messages()

    def drain(self) -> list[_Message]:
        expected = np.empty_like(self._n_posted)
        self._comm.Alltoall(self._n_posted, expected)
        messages = self._receive_arrived_messages()
        while self._sends or (self._n_arrived < expected).any():
            messages += self.poll()
        return messages

    def close(self) -> None:
        """Discard all unread messages, and free the communicator. Collective."""
        self.drain()
        self._comm.Free()

    def _receive_arrived_messages(self) -> list[_Message]:
        """Start receiving any new MPI messages, and return those that have fully arrived.

        Messages from the same rank are returned in the order in which they were sent.
        """
        status = MPI.Status()
        while (message := self._comm.Improbe(status=status)) is not None:
            payload = np.empty(status.Get_count(MPI.BYTE), np.uint8)
            # A large message's data may still be on the way: a blocking receive would wait.
            request = message.Irecv((payload, MPI.BYTE))
            self._receives.append((request, status.Get_source(), payload))
        arrived: list[_Message] = []
        waiting: deque[tuple[MPI.Request, int, np.ndarray]] = deque()
        blocked: set[int] = set()
        for request, source, payload in self._receives:
            if source in blocked or not request.Test():
                blocked.add(source)
                waiting.append((request, source, payload))
            elif len(payload) == large_counts.MAX_COUNT:  # a full segment is never the last one
                self._segments.setdefault(source, []).append(payload)
            else:
                earlier = self._segments.pop(source, None)
                whole = np.concatenate([*earlier, payload]) if earlier else payload
                arrived.append((source, whole))
                self._n_arrived[source] += 1
        self._receives = waiting
        return arrived
