"""A fake communicator that lets one process act as a rank of a large job, and traces its calls.

Every other rank is assumed to hold the same data: an all-reduce multiplies by the world size, and
an all-gather repeats this rank's message. Every method thus runs as in real training, with messages
of the right sizes in the right order, although the resulting parameters are meaningless. Each call
is recorded in a `CommunicationTrace`; nothing is sent, and nothing blocks.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.analysis.plan import communication_trace
from hpctrain.analysis.plan.communication_trace import CommOp, CommunicationTrace, RankGroups
from hpctrain.errors import BackendError
from hpctrain.state import shard_bounds
from hpctrain.transport import communicator_base as base
from hpctrain.transport.communicator import AsyncOpHandle, Communicator, ReduceOp, TrafficCounter
from hpctrain.transport.topology import Topology

_Copy = tuple[np.ndarray, np.ndarray]
"""(target, source) of the copy that completes a fake collective."""


class _FakeCollectiveHandle:
    """The async handle of a simulated collective: it completes at once, and logs the wait."""

    def __init__(self, trace: CommunicationTrace, call: int, fill: _Copy | None) -> None:
        self._trace, self._call, self._fill = trace, call, fill
        self._waited = False

    def test(self) -> bool:
        self.wait()
        return True

    def wait(self) -> None:
        if not self._waited:
            self._trace.record_call_wait(self._call)
            self._waited = True
        if self._fill is not None:
            target, source = self._fill
            target[...] = source
            self._fill = None


class FakeCommunicator(base.CommunicatorBase):
    """A stand-in for an MPI communicator that sends nothing and only logs each call. Local.

    It lets one process act as a rank of a large job, whose step time is then predicted from the
    log.

    Args:
        topology: The layout of this group's ranks.
        groups: The partition of all ranks to which this group belongs.
        trace: Records every call.
        rank: This rank's index in the group.
    """

    any_thread = True
    is_simulated = True
    algorithm = "planned: nothing is sent"

    def __init__(
        self, topology: Topology, groups: RankGroups, trace: CommunicationTrace, rank: int
    ) -> None:
        self.topology, self.size, self.ledger = topology, topology.size, TrafficCounter()
        self.rank = rank
        self._groups, self._trace = groups, trace
        self._sent: dict[int, np.ndarray] = {}
        """The last message sent of each length, which a receive of that length returns."""

    @classmethod
    def for_simulated_cluster(
        cls, nodes: int, ranks_per_node: int, trace: CommunicationTrace
    ) -> FakeCommunicator:
        """Create the world communicator of a simulated cluster, as the last node's first rank.

        The last node has the smallest shard of anything divided among nodes, so indices into its
        shard are valid in all others. A node's first rank is the one that loads the data.
        """
        node_of_P = np.repeat(np.arange(nodes), ranks_per_node)
        topology = Topology.from_node_labels(node_of_P.tolist())
        everyone = RankGroups(np.zeros_like(node_of_P), node_of_P)
        return cls(topology, everyone, trace, (nodes - 1) * ranks_per_node)

    def barrier(self) -> None:
        self._log_blocking_call("barrier", 0)

    def allreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> None:
        self.iallreduce(buffer, op).wait()

    def iallreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> AsyncOpHandle:
        base.check_reduce_op_and_dtype(buffer, op)
        handle = self._log_async_call("sum", buffer.nbytes)
        if op == "sum":
            buffer *= self.size
        return handle

    def iallgather(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        base.check_send_recv_buffers(send, recv, size=self.size, op="iallgather")
        rows = recv.reshape(self.size, -1)
        return self._log_async_call("gather", send.nbytes, (rows, send.reshape(1, -1)))

    def ialltoall(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        base.check_send_recv_buffers(send, recv, size=self.size, op="ialltoall")
        local = send.reshape(self.size, -1)[self.rank : self.rank + 1]
        rows = recv.reshape(self.size, -1)
        return self._log_async_call("each to each", local.nbytes, (rows, local))

    def reduce_scatter(self, buffer: np.ndarray) -> None:
        base.check_reduce_op_and_dtype(buffer, "sum")
        self._log_blocking_call("scatter", buffer.nbytes)
        local = slice(*shard_bounds(buffer.size, self.rank, self.size))
        buffer.reshape(-1)[local] *= self.size

    def allgather(self, buffer: np.ndarray) -> None:
        base.check_contiguous_array(buffer)
        self._log_blocking_call("gather", -(-buffer.nbytes // self.size))
        flat = buffer.reshape(-1)
        start, stop = shard_bounds(buffer.size, self.rank, self.size)
        flat[:] = np.resize(flat[start:stop], buffer.size)

    def allgather_bytes(self, payload: bytes) -> list[bytes]:
        self._log_blocking_call("gather", len(payload))
        return [payload] * self.size

    def broadcast(
        self,
        buffer: np.ndarray,
        root: int,
        segment_bytes: int = 1 << 20,
        *,
        among: Sequence[int] | None = None,
    ) -> None:
        base.check_contiguous_array(buffer)
        self._log_blocking_call("broadcast", buffer.nbytes)

    def broadcast_bytes(self, payload: bytes | None, root: int) -> bytes:
        if payload is None:
            raise RuntimeError("a fake communicator can only broadcast its own rank's payload")
        self._log_blocking_call("broadcast", len(payload))
        return payload

    def isend(self, buffer: np.ndarray, dest: int, tag: int = 0) -> AsyncOpHandle:
        base.check_contiguous_array(buffer)
        self._sent[buffer.nbytes] = base.as_uint8_view(buffer)
        return self._log_async_call("message", buffer.nbytes)

    def irecv(self, buffer: np.ndarray, source: int, tag: int = 0) -> AsyncOpHandle:
        """Simulate a non-blocking receive: copy this rank's last sent message of that size."""
        base.check_contiguous_array(buffer)
        return _FakeRecvHandle(self._sent, base.as_uint8_view(buffer))

    def isend_broadcast_chunk(self, buffer: np.ndarray, dest: int) -> AsyncOpHandle:
        return self.isend(buffer, dest)

    def irecv_broadcast_chunk(self, buffer: np.ndarray, source: int) -> AsyncOpHandle:
        return self.irecv(buffer, source)

    def count_p2p_bytes_sent(self, dest: int, nbytes: int) -> None:
        """Skip the usual count of sent bytes, since this communicator logs every call's size."""

    def split(self, color: int | None, key: int = 0) -> Communicator | None:
        raise RuntimeError("a fake communicator lacks other ranks' colors; call split_by()")

    def split_by(
        self, groups: Sequence[int], order: Sequence[int] | None = None
    ) -> FakeCommunicator:
        members = [rank for rank, group in enumerate(groups) if group == groups[self.rank]]
        if order is not None:
            members.sort(key=lambda rank: order[rank])
        cut = self._groups.split_by(np.asarray(groups, np.intp))
        rank = members.index(self.rank)
        return FakeCommunicator(self.topology.for_rank_subset(members), cut, self._trace, rank)

    def window(self, nbytes: int) -> _FakeSharedMemoryWindow:
        if self.topology.n_nodes > 1:
            raise BackendError("a shared window needs all ranks on one node")
        return _FakeSharedMemoryWindow(self, nbytes)

    def mailbox(self) -> _FakeMailbox:
        return _FakeMailbox(self)

    def _log_blocking_call(self, op: CommOp, nbytes: int) -> None:
        self._log_async_call(op, nbytes).wait()

    def _log_async_call(self, op: CommOp, nbytes: int, fill: _Copy | None = None) -> AsyncOpHandle:
        call = communication_trace.CommunicationCall(op, nbytes, self._groups)
        return _FakeCollectiveHandle(self._trace, self._trace.record_call_start(call), fill)


class _FakeRecvHandle:
    """The async handle of a simulated receive, which copies a message sent by this same rank."""

    def __init__(self, sent: dict[int, np.ndarray], buffer: np.ndarray) -> None:
        self._sent, self._buffer = sent, buffer

    def test(self) -> bool:
        self.wait()
        return True

    def wait(self) -> None:
        self._buffer[...] = self._sent.get(self._buffer.size, 0)


class _FakeSharedMemoryWindow:
    """A stand-in for an MPI shared-memory window; all ranks' slices are one local array."""

    def __init__(self, comm: FakeCommunicator, nbytes: int) -> None:
        self._comm = comm
        self.slices: Sequence[np.ndarray] = [np.zeros(nbytes, np.uint8)] * comm.size

    def fence(self) -> None:
        self._comm.barrier()

    def close(self) -> None:
        self.slices = []


class _FakeMailbox:
    """A stand-in for asynchronous messaging between ranks: it logs sends and receives nothing."""

    def __init__(self, comm: FakeCommunicator) -> None:
        self._comm = comm

    def post(self, dest: int, payload: np.ndarray) -> None:
        self._comm.isend(payload, dest)

    def poll(self) -> list[tuple[int, np.ndarray]]:
        return []

    def drain(self) -> list[tuple[int, np.ndarray]]:
        self._comm.barrier()
        return []
