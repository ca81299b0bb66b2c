"""One rank that takes itself for one of many: whoever it speaks to says the same as it does.

A `Mirror` is a communicator without others. A sum is as many times this rank's numbers, a gathered
message is its own, once for every rank. So every method runs as it does in a training, with
messages of the right sizes in the right order, and the parameters it comes to mean nothing. Each
call is written into a `CallTrace`; nothing is sent, and nobody waits.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.analysis.plan.communication_trace import Call, CallTrace, Groups, Verb
from hpctrain.errors import BackendError
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator, Handle, Ledger, ReduceOp
from hpctrain.transport.communicator_base import (
    SharedVerbs,
    as_bytes,
    check_buffer,
    check_reduction,
    check_slices,
)
from hpctrain.transport.topology import Topology


class _Answer:
    """A `Handle` of a call that is complete at once, for this rank."""

    def __init__(
        self, trace: CallTrace, call: int, fill: tuple[np.ndarray, np.ndarray] | None
    ) -> None:
        self._trace, self._call, self._fill = trace, call, fill
        self._needed = False

    def test(self) -> bool:
        self.wait()
        return True

    def wait(self) -> None:
        if not self._needed:
            self._trace.need(self._call)
            self._needed = True
        if self._fill is not None:
            target, source = self._fill
            target[...] = source
            self._fill = None


class Mirror(SharedVerbs):
    """One rank of a group, as a `Communicator`. Every method is local.

    Args:
        topology: Of the ranks of this group.
        groups: All ranks that there are, in groups of which this is one.
        trace: Takes every call.
        rank: This one.
    """

    any_thread = True
    algorithm = "planned: nothing is sent"

    def __init__(self, topology: Topology, groups: Groups, trace: CallTrace, rank: int) -> None:
        self.topology, self.size, self.ledger = topology, topology.size, Ledger()
        self.rank = rank
        self._groups, self._trace = groups, trace
        self._sent: dict[int, np.ndarray] = {}
        """The last message of each length."""

    @classmethod
    def of_nodes(cls, nodes: int, ranks_per_node: int, trace: CallTrace) -> Mirror:
        """All ranks of so many equal nodes; this one is the first of the last node.

        The last node has the smallest part of what is divided over nodes, so that positions in it
        exist in every other part too. The first rank of a node reads the data for the others.
        """
        node_of_P = np.repeat(np.arange(nodes), ranks_per_node)
        topology = Topology.from_labels(node_of_P.tolist())
        everyone = Groups(np.zeros_like(node_of_P), node_of_P)
        return cls(topology, everyone, trace, (nodes - 1) * ranks_per_node)

    def barrier(self) -> None:
        self._call("barrier", 0)

    def allreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> None:
        self.iallreduce(buffer, op).wait()

    def iallreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> Handle:
        check_reduction(buffer, op)
        handle = self._begin("sum", buffer.nbytes)
        if op == "sum":
            buffer *= self.size
        return handle

    def iallgather(self, send: np.ndarray, recv: np.ndarray) -> Handle:
        check_slices(send, recv, size=self.size, verb="iallgather")
        rows = recv.reshape(self.size, -1)
        return self._begin("gather", send.nbytes, (rows, send.reshape(1, -1)))

    def ialltoall(self, send: np.ndarray, recv: np.ndarray) -> Handle:
        check_slices(send, recv, size=self.size, verb="ialltoall")
        mine = send.reshape(self.size, -1)[self.rank : self.rank + 1]
        return self._begin("each to each", mine.nbytes, (recv.reshape(self.size, -1), mine))

    def reduce_scatter(self, buffer: np.ndarray) -> None:
        check_reduction(buffer, "sum")
        self._call("scatter", buffer.nbytes)
        mine = slice(*shard_bounds(buffer.size, self.rank, self.size))
        buffer.reshape(-1)[mine] *= self.size

    def allgather(self, buffer: np.ndarray) -> None:
        check_buffer(buffer)
        self._call("gather", -(-buffer.nbytes // self.size))
        flat = buffer.reshape(-1)
        start, stop = shard_bounds(buffer.size, self.rank, self.size)
        flat[:] = np.resize(flat[start:stop], buffer.size)

    def allgather_bytes(self, payload: bytes) -> list[bytes]:
        self._call("gather", len(payload))
        return [payload] * self.size

    def broadcast(self, buffer: np.ndarray, root: int, segment_bytes: int = 1 << 20) -> None:
        check_buffer(buffer)
        self._call("broadcast", buffer.nbytes)

    def broadcast_bytes(self, payload: bytes | None, root: int) -> bytes:
        if payload is None:
            raise RuntimeError("a mirror knows only what its own rank has to say")
        self._call("broadcast", len(payload))
        return payload

    def isend(self, buffer: np.ndarray, dest: int, tag: int = 0) -> Handle:
        check_buffer(buffer)
        self._sent[buffer.nbytes] = as_bytes(buffer)
        return self._begin("message", buffer.nbytes)

    def irecv(self, buffer: np.ndarray, source: int, tag: int = 0) -> Handle:
        """Whoever sends it has sent what this rank has, by the time that it is waited for."""
        check_buffer(buffer)
        return _Message(self._sent, as_bytes(buffer))

    def relay_send(self, buffer: np.ndarray, dest: int) -> Handle:
        return self.isend(buffer, dest)

    def relay_recv(self, buffer: np.ndarray, source: int) -> Handle:
        return self.irecv(buffer, source)

    def count_message(self, dest: int, nbytes: int) -> None:
        """Nothing is counted: the trace knows."""

    def split(self, color: int | None, key: int = 0) -> Communicator | None:
        raise RuntimeError("a mirror does not know other ranks' colours; call split_by()")

    def split_by(self, groups: Sequence[int], order: Sequence[int] | None = None) -> Mirror:
        members = [rank for rank, group in enumerate(groups) if group == groups[self.rank]]
        if order is not None:
            members.sort(key=lambda rank: order[rank])
        cut = self._groups.split_by(np.asarray(groups, np.intp))
        place = members.index(self.rank)
        return Mirror(self.topology.subset(members), cut, self._trace, place)

    def window(self, nbytes: int) -> _Window:
        if self.topology.n_nodes > 1:
            raise BackendError("a shared window needs all ranks on one node")
        return _Window(self, nbytes)

    def mailbox(self) -> _Mailbox:
        return _Mailbox(self)

    def _call(self, verb: Verb, nbytes: int) -> None:
        self._begin(verb, nbytes).wait()

    def _begin(
        self, verb: Verb, nbytes: int, fill: tuple[np.ndarray, np.ndarray] | None = None
    ) -> Handle:
        number = self._trace.begin(Call(verb, nbytes, self._groups))
        return _Answer(self._trace, number, fill)


class _Message:
    """A `Handle` of a message that is received."""

    def __init__(self, sent: dict[int, np.ndarray], buffer: np.ndarray) -> None:
        self._sent, self._buffer = sent, buffer

    def test(self) -> bool:
        self.wait()
        return True

    def wait(self) -> None:
        self._buffer[...] = self._sent.get(self._buffer.size, 0)


class _Window:
    """A `SharedWindow` in which the other ranks' memory is this rank's own."""

    def __init__(self, comm: Mirror, nbytes: int) -> None:
        self._comm = comm
        self.slices: Sequence[np.ndarray] = [np.zeros(nbytes, np.uint8)] * comm.size

    def fence(self) -> None:
        self._comm.barrier()

    def close(self) -> None:
        self.slices = []


class _Mailbox:
    """A `Mailbox` that nobody else writes to."""

    def __init__(self, comm: Mirror) -> None:
        self._comm = comm

    def post(self, dest: int, payload: np.ndarray) -> None:
        self._comm.isend(payload, dest)

    def poll(self) -> list[tuple[int, np.ndarray]]:
        return []

    def drain(self) -> list[tuple[int, np.ndarray]]:
        self._comm.barrier()
        return []
