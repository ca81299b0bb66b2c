"""A fake communicator that lets one process act as a rank of a large job.

Every other rank is assumed to hold the same data: an all-reduce multiplies by the world size, and
an all-gather repeats this rank's message. Every method thus runs as in real training, with messages
of the right sizes in the right order, although the resulting parameters are meaningless.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.errors import BackendError
from hpctrain.state import shard_bounds
from hpctrain.transport import communicator_base as base
from hpctrain.transport.communicator import Communicator, TrafficCounter
from hpctrain.transport.topology import Topology


class _Handle:
    """An asynchronous call, which does its work when it is first waited for."""

    def __init__(self, finish=None):
        self._finish = finish

    def test(self):
        self.wait()
        return True

    def wait(self):
        finish, self._finish = self._finish, None
        if finish:
            finish()


class _Window:
    """A shared-memory window in which all ranks' slices are one local array."""

    def __init__(self, size, nbytes):
        self.slices = [np.zeros(nbytes, np.uint8)] * size

    def fence(self):
        pass

    def close(self):
        self.slices = []


class FakeCommunicator(base.CommunicatorBase):
    """A communicator that sends nothing and never blocks."""

    any_thread = True
    is_simulated = True
    algorithm = "fake: nothing is sent"

    def __init__(self, topology: Topology, rank: int) -> None:
        self.topology, self.size, self.ledger = topology, topology.size, TrafficCounter()
        self.rank = rank
        self._sent: dict[int, np.ndarray] = {}
        """The last message sent of each length, which a receive of that length returns."""

    @classmethod
    def for_simulated_cluster(cls, nodes: int, ranks_per_node: int) -> FakeCommunicator:
        """Create the world communicator of a simulated cluster, as the last node's first rank.

        The last node has the smallest shard of anything divided among nodes, so indices into its
        shard are valid in all others. A node's first rank is the one that loads the data.
        """
        node_of = np.repeat(np.arange(nodes), ranks_per_node).tolist()
        return cls(Topology.from_node_labels(node_of), (nodes - 1) * ranks_per_node)

    def barrier(self):
        pass

    def allreduce(self, buffer, op="sum"):
        self.iallreduce(buffer, op)

    def iallreduce(self, buffer, op="sum"):
        base.check_reduce_op_and_dtype(buffer, op)
        if op == "sum":
            buffer *= self.size
        return _Handle()

    def iallgather(self, send, recv):
        base.check_send_recv_buffers(send, recv, size=self.size, op="iallgather")
        return _Handle(lambda: np.copyto(recv.reshape(self.size, -1), send.reshape(1, -1)))

    def ialltoall(self, send, recv):
        base.check_send_recv_buffers(send, recv, size=self.size, op="ialltoall")
        local = send.reshape(self.size, -1)[self.rank : self.rank + 1]
        return _Handle(lambda: np.copyto(recv.reshape(self.size, -1), local))

    def reduce_scatter(self, buffer):
        base.check_reduce_op_and_dtype(buffer, "sum")
        local = slice(*shard_bounds(buffer.size, self.rank, self.size))
        buffer.reshape(-1)[local] *= self.size

    def allgather(self, buffer):
        base.check_contiguous_array(buffer)
        flat = buffer.reshape(-1)
        start, stop = shard_bounds(buffer.size, self.rank, self.size)
        flat[:] = np.resize(flat[start:stop], buffer.size)

    def allgather_bytes(self, payload):
        return [payload] * self.size

    def broadcast(self, buffer, root, segment_bytes=1 << 20, *, among=None):
        base.check_contiguous_array(buffer)

    def broadcast_bytes(self, payload, root):
        if payload is None:
            raise RuntimeError("a fake communicator can only broadcast its own rank's payload")
        return payload

    def isend(self, buffer, dest, tag=0):
        base.check_contiguous_array(buffer)
        self._sent[buffer.nbytes] = base.as_uint8_view(buffer)
        return _Handle()

    def irecv(self, buffer, source, tag=0):
        base.check_contiguous_array(buffer)
        raw = base.as_uint8_view(buffer)
        return _Handle(lambda: np.copyto(raw, self._sent.get(raw.size, np.uint8(0))))

    def isend_broadcast_chunk(self, buffer, dest):
        return self.isend(buffer, dest)

    def irecv_broadcast_chunk(self, buffer, source):
        return self.irecv(buffer, source)

    def count_p2p_bytes_sent(self, dest, nbytes):
        pass

    def split(self, color: int | None, key: int = 0) -> Communicator | None:
        raise RuntimeError("a fake communicator lacks other ranks' colors; call split_by()")

    def split_by(
        self, groups: Sequence[int], order: Sequence[int] | None = None
    ) -> FakeCommunicator:
        members = [rank for rank, group in enumerate(groups) if group == groups[self.rank]]
        if order is not None:
            members.sort(key=lambda rank: order[rank])
        return FakeCommunicator(self.topology.for_rank_subset(members), members.index(self.rank))

    def window(self, nbytes):
        if self.topology.n_nodes > 1:
            raise BackendError("a shared window needs all ranks on one node")
        return _Window(self.size, nbytes)

    def mailbox(self):
        raise NotImplementedError("a fake communicator receives no asynchronous messages")
