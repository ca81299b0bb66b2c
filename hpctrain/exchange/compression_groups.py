"""The groups of ranks that compress one common sum of their gradients, for top-k and int4."""

from __future__ import annotations

from hpctrain.transport.communicator import Communicator, TrafficCounter

N_PHASE_COMMS = 4
"""Number of communicators between groups: one for each of up to three phases of a sparse collective
(`bucket_pipeline.py`), and the last for dense all-reduces.
"""


class CompressionGroups:
    """Divides the ranks into groups that sum their gradients before compressing them.

    It also holds the communicators within and between these groups.

    A group is a node or a single rank. Its gradient is split into as many shards as the smallest
    group has ranks. Rank p of a group works on shard p, together with rank p of the other groups.
    On nodes with more ranks, the extra ranks have no shard and only read the results. Construction
    is collective.

    Args:
        comm: All ranks. Splits of it are used, with a separate traffic counter.
        by_node: Make each node a group; otherwise each rank is one.

    Attributes:
        count: The number of groups, M in the formulas.
        index: The number of this rank's group.
        shard_id: The shard that this rank works on, or None.
        intra_comm: The ranks of this group.
        inter_comm: The ranks that work on the same shard, one of each group.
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

        rank_in_group = self.intra_comm.rank
        self.shard_id = rank_in_group if rank_in_group < self.n_shards else None
        self.phase_comms = [self.inter_comm.duplicate() for _ in range(N_PHASE_COMMS)]

    def report_bytes_sent(self, ledger: TrafficCounter, seconds: float) -> None:
        """Add the bytes sent since the last call to the communication statistics `ledger`. Local.

        `seconds`, the time spent waiting for the communication, is added too.
        """
        self.ledger.move_bytes_to(ledger, seconds)
