"""The senders of top-k and int4: the nodes or ranks that each compress one gradient."""

from __future__ import annotations

from collections import Counter

from hpctrain.transport.bundled_transfers import BundlingCommunicator
from hpctrain.transport.communicator import Communicator, TrafficCounter
from hpctrain.transport.network_hierarchy import RankGroupResolver

N_PHASE_COMMS = 4
"""Number of communicators between senders: one for each of up to three phases of a sparse
collective (`bucket_pipeline.py`), and the last for dense all-reduces.
"""


class Senders:
    """Divides the ranks into senders, whose ranks sum their gradients before compressing them.

    A sender is a node or a single rank. Its gradient is split into as many shards as the smallest
    sender has ranks. Rank p of a sender works on shard p, together with rank p of the others. On
    nodes with more ranks, the extra ranks have no shard and only read the results. Construction is
    collective.

    Args:
        comm: All ranks. Splits of it are used, with a separate traffic counter.
        by_node: Make each node a sender; otherwise each rank is one.

    Attributes:
        count: The number of senders, M in the formulas.
        index: The number of this rank's sender.
        shard_id: The shard that this rank works on, or None.
        intra_comm: The ranks of this sender.
        inter_comm: The ranks that work on the same shard, one of each sender.
    """

    def __init__(self, comm: Communicator, *, by_node: bool) -> None:
        self.by_node = by_node
        private = comm.duplicate()
        self.world_comm = private.duplicate()
        """Communicator of all ranks, for collectives outside the bucket pipeline."""
        # The pipeline's thread gets its own traffic counter, because counters are not thread-safe.
        self.ledger = TrafficCounter()
        private.ledger = self.ledger

        topology = comm.topology
        if by_node:
            self.intra_comm = private.node()
            self.inter_comm = private.cross()
            self.count = topology.n_nodes
            self.index = topology.node_of[comm.rank]
            node_sizes = [len(topology.ranks_on_node(node)) for node in range(topology.n_nodes)]
            self.n_shards = min(node_sizes)
        else:
            self.intra_comm = private.split_by(range(comm.size))  # one communicator per rank
            self.inter_comm = private
            self.count = comm.size
            self.index = comm.rank
            self.n_shards = 1

        rank_in_sender = self.intra_comm.rank
        self.shard_id = rank_in_sender if rank_in_sender < self.n_shards else None
        self.phase_comms = [self.inter_comm.duplicate() for _ in range(N_PHASE_COMMS)]
        self.bundling = [BundlingCommunicator(comm) for comm in self.phase_comms]
        """The hops of each phase. Tasks share their messages if they use the same hop object."""

    def count_in_largest_replica(self, scopes: RankGroupResolver | None, scope: str) -> int:
        """Return the most senders that any replica has, which is equal on all of the job's ranks.

        `scope` is the value of `exchange.scope`. Local.
        """
        if scopes is None or scope == "world":
            return self.count
        replica_of = scopes(scope)
        sender_of = scopes("node") if self.by_node else range(len(replica_of))
        senders = set(zip(replica_of, sender_of, strict=True))
        return max(Counter(replica for replica, _ in senders).values())

    def report_bytes_sent(self, ledger: TrafficCounter, seconds: float) -> None:
        """Add the bytes sent since the last call to the communication statistics `ledger`. Local.

        `seconds`, the time spent waiting for the communication, is added too.
        """
        self.ledger.move_bytes_to(ledger, seconds)
