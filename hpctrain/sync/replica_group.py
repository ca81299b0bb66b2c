"""Collectives between the replicas that one synchronization rule covers.

A replica is a set of ranks with identical parameters: a single rank, or the ranks within the scope
of the gradient exchange. A vector is split into shards, and the p-th rank of each replica
communicates shard p with the p-th rank of the others. A vector thus leaves a replica once, however
many ranks it has. The methods that take a whole NumPy vector reassemble it within each replica.

In this example, each row has a communicator `inside`, and each full column a communicator `across`:

                 shard 0    shard 1    no shard
    replica 0    rank 0     rank 1
    replica 1    rank 2     rank 3     rank 4

The smallest replica sets the number of shards. Rank 4 is a surplus rank: it has no partner, and
gets all results from its own replica.

Shapes: N elements of a whole vector, K of this rank's shard, M replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.state import State, shard_bounds
from hpctrain.sync.hierarchical_allreduce import AllReduce, HierarchicalAllreduce
from hpctrain.transport.communicator import AsyncMailbox, Communicator
from hpctrain.transport.multi_leader.slice_routes import Hop, plan_hops
from hpctrain.transport.tensor_collectives import (
    CollectivesPool,
    NcclCollectives,
    TensorCollectives,
    stage_on_host,
)
from hpctrain.transport.topology import labels_to_dense_ids, ranks_within_groups

Messages = list[tuple[int, np.ndarray]]
"""Received messages as (source replica, payload) pairs."""
TensorAllReduce = Callable[[Communicator, Tensor], None]
"""A collective function that sums a tensor of any device in place."""


class ReplicaMailbox:
    """Non-blocking point-to-point messages between model replicas that consist of several ranks.

    A replica's first rank sends and receives, and broadcasts what arrives to the replica's other
    ranks.

    Args:
        box: The underlying mailbox on the replica's first rank; None on its other ranks.
        inside: The communicator of the replica's ranks.
    """

    def __init__(self, box: AsyncMailbox | None, inside: Communicator) -> None:
        self._mailbox = box
        self._replica_comm = inside

    def post(self, dest: int, payload: np.ndarray) -> None:
        """Send a message to replica `dest` without blocking; only the first rank sends it.

        All ranks of the replica must pass the same payload.
        """
        if self._mailbox is not None:
            self._mailbox.post(dest, payload)

    def poll(self) -> Messages:
        """Return the (source, payload) messages that other replicas have sent so far.

        It does not wait for messages that are still in flight.

        Collective over the replica.
        """
        messages: Messages = [] if self._mailbox is None else self._mailbox.poll()
        return self._broadcast_messages(messages)

    def drain(self) -> Messages:
        """Wait for all in-flight messages and return those received. Collective over the group."""
        messages: Messages = [] if self._mailbox is None else self._mailbox.drain()
        return self._broadcast_messages(messages)

    def _broadcast_messages(self, messages: Messages) -> Messages:
        """Broadcast the first rank's received messages to the other ranks of the replica."""
        if self._replica_comm.size == 1:
            return messages

        # The sources and sizes go first, so that the other ranks can allocate their buffers.
        sizes = np.array([(source, payload.nbytes) for source, payload in messages], np.int64)
        header = sizes.tobytes() if self._replica_comm.rank == 0 else None
        header = self._replica_comm.broadcast_bytes(header, 0)
        if self._replica_comm.rank > 0:
            rows = np.frombuffer(header, np.int64).reshape(-1, 2).tolist()
            messages = [(source, np.empty(nbytes, np.uint8)) for source, nbytes in rows]

        for _, payload in messages:
            self._replica_comm.broadcast(payload, 0)
        return messages


def _dense_allreduce(comm: Communicator, vector_N: np.ndarray) -> None:
    comm.allreduce(vector_N)


def _split_across_replicas(
    comm: Communicator, replica_of: Sequence[int], group_of: Sequence[int]
) -> Communicator:
    """Connect the ranks of a group that have the same index within their replicas. Collective."""
    index_in_replica = ranks_within_groups(replica_of)
    # An index is below comm.size, so each pair of a group and an index gets a color of its own.
    colors = [group * comm.size + index_in_replica[rank] for rank, group in enumerate(group_of)]
    return comm.split_by(colors, order=labels_to_dense_ids(replica_of))


class ReplicaGroup:
    """Communicator-like collectives (sum, mean, broadcast, gather) over a group of replicas.

    Construction is collective over `comm`.

    Args:
        comm: The communicator of all ranks, in any group.
        replica_of: The replica index of each rank.
        group_of: The group index of each rank; all ranks of a replica are in the same group.
        n: Number of elements in the vectors that will be communicated.
        pool: Provides NCCL for tensors on GPUs; without it they pass through the host.
        shards: The ranks over which FSDP shards the model. `comm` then has one rank per replica.
        network_groups: Each rank's group in `topology.groups`, for sums inside these groups.

    Attributes:
        rank: Index of this rank's replica within the group.
        size: Number of replicas in the group.
        inside: The communicator of this replica's ranks.
        across: The communicator of the ranks with this rank's local index in each of the group's
            replicas, ordered by replica. None on a surplus rank, whose local index does not exist
            in the group's smallest replica.
        everyone: True if the group contains all ranks.
        all_ranks: The communicator of all ranks of the group.
        part: The slice of a vector that this rank communicates; empty on a surplus rank.
        parts: The slices of all ranks of a replica, other than surplus ones.
        shards: The ranks whose shards make up this replica's model.
        connect: Returns a communicator's collectives for tensors. Collective over its ranks.
        group_of: The group index of each rank.
        layout: Every rank's replica and group as a string, stored in checkpoints.
    """

    def __init__(
        self,
        comm: Communicator,
        replica_of: Sequence[int],
        group_of: Sequence[int],
        n: int,
        pool: CollectivesPool | None = None,
        shards: Communicator | None = None,
        network_groups: Sequence[int] | None = None,
    ) -> None:
        self.group_of = tuple(group_of)
        self.layout = " ".join(
            f"{replica}/{group}" for replica, group in zip(replica_of, group_of, strict=True)
        )

        # Within the group, the replicas are numbered from 0 again.
        own_group = group_of[comm.rank]
        group_ranks = [rank for rank in range(comm.size) if group_of[rank] == own_group]
        replicas = labels_to_dense_ids([replica_of[rank] for rank in group_ranks])
        self.everyone = len(group_ranks) == comm.size
        self.rank = replicas[group_ranks.index(comm.rank)]
        self.size = max(replicas) + 1

        # Splitting is collective, so surplus ranks take part too.
        self.all_ranks = comm if self.everyone else comm.split_by(group_of)
        self.inside = comm.split_by(replica_of)
        across = _split_across_replicas(comm, replica_of, group_of)

        ranks_per_replica = np.bincount(replicas)
        n_shards = int(ranks_per_replica.min())
        self.parts = [slice(*shard_bounds(n, shard, n_shards)) for shard in range(n_shards)]
        self.across: Communicator | None
        if self.inside.rank < n_shards:
            self.across = across
            self.part = self.parts[self.inside.rank]
        else:  # a surplus rank
            self.across = None
            self.part = slice(0, 0)

        self._node_allreduce: HierarchicalAllreduce | None = None
        if self.across is not None and self.across.topology.n_nodes < self.across.size:
            # Some replicas share a node. They sum there first, so that only one copy leaves it.
            longest = self.parts[0].stop - self.parts[0].start
            self._node_allreduce = HierarchicalAllreduce(self.across, longest)

        self._network_groups = [0] * self.size
        """Each replica's group in `topology.groups`, which is that of its first rank."""
        if network_groups:
            first_ranks = [group_ranks[replicas.index(replica)] for replica in range(self.size)]
            self._network_groups = [network_groups[rank] for rank in first_ranks]

        self.shards = shards or self.inside
        self.connect = pool.connect if pool else TensorCollectives
        self.inside_collectives = self.connect(self.inside)
        self._across_collectives = self.connect(self.across) if self.across else None

    @property
    def _has_surplus_ranks(self) -> bool:
        """True if this replica has ranks without a shard, which get results by broadcast."""
        return len(self.parts) < self.inside.size

    @property
    def between_nodes(self) -> Communicator | None:
        """The communicator that `mean_shard` passes to its `by`; None if this rank has none."""
        if self.across is None or self._node_allreduce is None:
            return self.across
        nodes = self.across.topology.ranks_by_node
        # A node's sum is cut into as many slices as the smallest node has ranks.
        n_slices = min(len(ranks) for ranks in nodes)
        has_slice = self.across.node().rank < n_slices
        if has_slice and len(nodes) > 1:
            return self.across.cross()
        return None

    def plan_hops(self, *, from_nodes: bool = False) -> list[Hop]:
        """Return this rank's routes for a quantized all-reduce over `across`. Local.

        With `from_nodes`, they are for `between_nodes`.
        """
        if self.across is None:
            return []
        topology = self.across.topology
        if not from_nodes:
            levels = [topology.node_of, self._network_groups]
            return plan_hops(self.size, self.rank, levels)

        # Each node has its sum already, so only the ranks with this local rank take part.
        local_ranks = topology.local_ranks
        own_local_rank = local_ranks[self.rank]
        peers = [replica for replica in range(self.size) if local_ranks[replica] == own_local_rank]
        labels = [self._network_groups[replica] for replica in peers]
        return plan_hops(len(peers), peers.index(self.rank), [labels])

    def adopt(self, state: State) -> State:
        """Adapt checkpointed synchronization state to a changed assignment of ranks to replicas.

        If the assignment (`layout`) changed, vectors are averaged over the current replicas and
        per-rank tensors are dropped. Collective over the group.
        """
        if state.counters["layout"] == self.layout:
            return state
        tensors = {}
        for name, placed in sorted(state.tensors.items()):
            if placed.placement == "per_rank":
                continue
            tensors[name] = replace(placed, tensor=placed.tensor.clone())
            if placed.pieces:  # this rank has loaded only its shard
                self.mean_shard(tensors[name].tensor)
            else:
                self.mean(tensors[name].tensor.numpy())
        return State(tensors, state.counters)

    def was_alone(self, state: State) -> bool:
        """Return True if `state` was saved under another layout with a one-replica group. Local."""
        layout = state.counters["layout"]
        # The layout has a "replica/group" for each rank, so each distinct pair is one replica.
        pairs = set(str(layout).split())
        replicas_per_group = Counter(pair.partition("/")[2] for pair in pairs)
        return layout != self.layout and 1 in replicas_per_group.values()

    def max(self, numbers: np.ndarray) -> None:
        """Take the maximum of a few numbers over all ranks, in place. Collective over the group."""
        if self.inside.size > 1:
            self.inside.allreduce(numbers, "max")
        if self.across is not None:
            self.across.allreduce(numbers, "max")
        if self._has_surplus_ranks:
            self.inside.broadcast(numbers, 0)

    def sum(self, vector_N: np.ndarray, by: AllReduce = _dense_allreduce) -> None:
        """Sum a vector in place over the replicas; the result is identical on all ranks.

        Collective over the group.

        Args:
            vector_N: (n,) float32 or float64, identical on the ranks of a replica.
            by: The all-reduce to use between nodes.
        """
        if self.size == 1:
            return
        self._sum_on_host(vector_N[self.part], by)
        self.spread(vector_N)

    def mean_shard(self, shard_K: Tensor, by: TensorAllReduce | None = None) -> None:
        """Average this rank's shard in place over the replicas. Collective over `across`.

        Args:
            shard_K: (K,) float32 or float64, on any device.
            by: A compressing all-reduce to use between nodes.
        """
        if self.size == 1 or not len(shard_K):
            return
        if by is None and shard_K.is_cuda and isinstance(self._across_collectives, NcclCollectives):
            self._across_collectives.allreduce(shard_K)
        elif by is None:
            # Without NCCL, MPI sums in host memory.
            for block in stage_on_host(shard_K):
                self._sum_on_host(block.numpy(), _dense_allreduce)
        elif shard_K.is_cpu:
            self._sum_on_host(shard_K.numpy(), lambda comm, part: by(comm, torch.from_numpy(part)))
        else:
            self._sum_compressed_on_gpu(shard_K, by)
        shard_K /= self.size

    def broadcast_shard(self, shard_K: Tensor, root: int) -> None:
        """Overwrite this (K,) shard with replica `root`'s. Collective over the shard's owners."""
        if self._across_collectives is not None:
            self._across_collectives.broadcast(shard_K, root)

    def sum_over_shards(self, numbers: np.ndarray) -> np.ndarray:
        """Sum `numbers` in place over `shards`, and return the array. Collective over `shards`."""
        if self.shards.size > 1:
            self.shards.allreduce(numbers)
        return numbers

    def _sum_on_host(self, part_K: np.ndarray, by: AllReduce) -> None:
        """Sum a shard in place over `across`, first within nodes that hold several replicas."""
        if self._node_allreduce is not None:
            self._node_allreduce(part_K, by)
        elif self.across is not None:
            by(self.across, part_K)

    def _sum_compressed_on_gpu(self, shard_K: Tensor, by: TensorAllReduce) -> None:
        """Sum a GPU shard exactly within each node, and then between the nodes with `by`.

        The shard is cut into the same slices as on the CPU path.
        """
        assert self.across is not None
        if self._node_allreduce is None:
            by(self.across, shard_K)
            return
        node = self.connect(self.across.node())
        node.allreduce(shard_K)
        if self.across.topology.n_nodes > 1:
            # Each slice's owner sums it between the nodes, and then shares it within its node.
            slices = self._node_allreduce.slices(len(shard_K))
            if node.comm.rank < len(slices):
                by(self.across.cross(), shard_K[slices[node.comm.rank]])
            for owner, where in enumerate(slices):
                node.broadcast(shard_K[where], owner)

    def mean(self, vector_N: np.ndarray, by: AllReduce = _dense_allreduce) -> None:
        """Average a vector in place over the replicas. Collective over the group."""
        if self.size > 1:
            self.sum(vector_N, by)
            vector_N /= self.size

    def broadcast(self, vector_N: np.ndarray, root: int) -> None:
        """Broadcast replica `root`'s vector in place, sending it once over each link.

        Collective over the group.
        """
        if self.size == 1:
            return
        if self.across is not None:
            self.across.broadcast(vector_N[self.part], root)
        if self.rank != root:
            self.spread(vector_N)

    def gather(self, numbers: Sequence[float]) -> np.ndarray:
        """All-gather a few numbers from every replica into a (size, len(numbers)) float64 array.

        `numbers` must be identical on the ranks of a replica. Collective over the group.
        """
        gathered = b""
        if self.across is not None:
            local = np.asarray(numbers, np.float64).tobytes()
            gathered = b"".join(self.across.allgather_bytes(local))
        if self._has_surplus_ranks:
            sent = gathered if self.inside.rank == 0 else None
            gathered = self.inside.broadcast_bytes(sent, 0)
        return np.frombuffer(gathered, np.float64).reshape(self.size, len(numbers))

    def receive(
        self, vector_N: np.ndarray, dests: Sequence[int], sources: Sequence[int]
    ) -> list[np.ndarray]:
        """Send a vector to the replicas `dests` and receive the vectors of `sources`.

        The lists of all replicas must match each other. Collective over the group.

        Returns:
            The vectors of `sources`, in that order, each (n,).
        """
        arrived = [np.empty_like(vector_N) for _ in sources]
        if self.across is not None:
            handles = []
            for received, source in zip(arrived, sources, strict=True):
                handles.append(self.across.irecv(received[self.part], source))
            for dest in dests:
                handles.append(self.across.isend(vector_N[self.part], dest))
            for handle in handles:
                handle.wait()
        for received in arrived:
            self.spread(received)
        return arrived

    def exchange_pieces(self, vector_N: np.ndarray) -> np.ndarray:
        """Redistribute the replicas' vectors by an all-to-all. Collective over the group.

        Afterwards each rank holds the same slice (its piece) of every replica's vector.

        This rank's part of the vector is zero-padded and cut into `size` equal pieces.

        Returns:
            (size, K): row i is this rank's piece of replica i's vector. K is 0 on a surplus rank.
        """
        if self.across is None:
            return np.empty((self.size, 0), vector_N.dtype)
        part_K = vector_N[self.part]
        piece_length = (part_K.size + self.size - 1) // self.size
        padded = np.zeros(piece_length * self.size, vector_N.dtype)
        padded[: part_K.size] = part_K
        rows = np.empty_like(padded)
        self.across.ialltoall(padded, rows).wait()
        return rows.reshape(self.size, piece_length)

    def join_pieces(self, piece_K: np.ndarray, vector_N: np.ndarray) -> None:
        """Reassemble `vector_N` by all-gathering each rank's slice. Collective over the group.

        The pieces are laid out as `exchange_pieces` cuts them.
        """
        if self.across is not None:
            joined = self.gather_rows(piece_K).ravel()
            part_K = vector_N[self.part]
            part_K[:] = joined[: part_K.size]
        self.spread(vector_N)

    def gather_rows(self, row_K: np.ndarray) -> np.ndarray:
        """All-gather one row per replica into a (size, K) array. Collective over `across`."""
        rows_MK = np.empty((self.size, row_K.size), row_K.dtype)
        rows_MK[self.rank] = row_K
        self.pass_around_ring(list(rows_MK))
        return rows_MK

    def pass_around_ring(self, parts: Sequence[np.ndarray]) -> None:
        """All-gather in place: fill `parts[i]` from replica i. Collective over `across`.

        In a ring, each part crosses a link between nodes once. Open MPI's non-blocking all-gather
        would send it to every rank of the other node.
        """
        assert self.across is not None
        predecessor = (self.rank - 1) % self.size
        successor = (self.rank + 1) % self.size
        for step in range(self.size - 1):
            # A replica sends its own part first, and then always the one that has just arrived.
            outgoing = parts[(self.rank - step) % self.size]
            incoming = parts[(self.rank - step - 1) % self.size]
            receiving = self.across.irecv(incoming, predecessor)
            self.across.isend(outgoing, successor).wait()
            receiving.wait()

    def sum_pieces(self, numbers: np.ndarray) -> None:
        """All-reduce, in place, partial sums that each rank computed on its slice of a vector.

        Collective over the group.
        """
        if self.across is not None:
            self.across.allreduce(numbers)
        else:
            numbers[...] = 0.0  # a surplus rank has no slice to contribute
        if self.inside.size > 1:
            self.inside.allreduce(numbers)

    def mailbox(self) -> AsyncMailbox:
        """Create a mailbox for asynchronous messages between replicas. Collective over the group.

        Its `poll` is collective over each replica.
        """
        box = None
        if self.inside.rank == 0:
            assert self.across is not None
            box = self.across.mailbox()
        return ReplicaMailbox(box, self.inside)

    def close(self) -> None:
        """Free the shared memory used for sums within a node. Collective over the group."""
        if self._node_allreduce is not None:
            self._node_allreduce.close()

    def spread(self, vector_N: np.ndarray) -> None:
        """Complete a vector of which each of the replica's ranks holds one slice, in place.

        This is an all-gather within the replica. Collective over the replica.
        """
        if self.inside.size > 1:
            for owner, part in enumerate(self.parts):
                self.inside.broadcast(vector_N[part], owner)
