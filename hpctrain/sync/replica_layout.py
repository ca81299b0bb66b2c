"""Assign ranks to replicas, and replicas to the groups that each sync rule covers.

A replica is the set of ranks that all-reduce gradients at every step and so have identical
parameters: all ranks, those of a node, a group or a switch (`exchange.scope`), or a single rank
(exchange.kind = "none").
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from hpctrain.errors import ConfigError
from hpctrain.state import State
from hpctrain.transport.topology import Topology

if TYPE_CHECKING:
    from hpctrain.transport.communicator import Communicator  # which loads NumPy


@dataclass(frozen=True)
class ReplicaLayout:
    """The assignment of all ranks to model replicas, and this rank's position in it."""

    replica_of_rank: tuple[int, ...]
    """Replica index of each rank; replicas are numbered in order of their first rank."""
    replica_comm: Communicator
    """Communicator of the ranks in this rank's replica."""
    rank: int
    """Global rank of this process."""
    sender_counts: tuple[int, ...] = ()
    """Number of senders in each replica's exchange; see `state.FlatVectorLayout`."""

    @classmethod
    def from_replica_indices(cls, comm: Communicator, of_rank: Sequence[int]) -> ReplicaLayout:
        """Create the layout from each rank's replica index, splitting `comm`. Collective."""
        return cls(tuple(of_rank), comm.split_by(of_rank), comm.rank)

    def with_sender_counts(self, comm: Communicator, exchange: State) -> ReplicaLayout:
        """Return a copy that also records each replica's number of senders.

        A sender is a set of ranks that compresses one gradient and keeps one
        error-feedback residual. The counts are needed to checkpoint those residuals. Collective.

        Args:
            comm: The communicator of all ranks.
            exchange: The state of this rank's gradient exchange.
        """
        layouts = [placed.pieces for placed in exchange.tensors.values() if placed.pieces]
        own_count = max((layout.parties for layout in layouts), default=0)
        count_of_rank = comm.allgather_json(own_count)
        first_ranks = [self.replica_of_rank.index(replica) for replica in range(self.n_replicas)]
        counts = tuple(count_of_rank[rank] for rank in first_ranks)
        return replace(self, sender_counts=counts)

    @property
    def n_replicas(self) -> int:
        """Number of model replicas in the run."""
        return max(self.replica_of_rank) + 1

    @property
    def replica_index(self) -> int:
        """Index of the replica that this rank belongs to."""
        return self.replica_of_rank[self.rank]

    @property
    def replica_ranks(self) -> tuple[int, ...]:
        """Global ranks of this rank's replica, ascending; the first writes its checkpoints."""
        own = self.replica_index
        return tuple(rank for rank, replica in enumerate(self.replica_of_rank) if replica == own)

    def mark_state_per_replica(self, state: State) -> State:
        """Mark checkpoint tensors as differing between model replicas, so each saves its own.

        This applies to the tensors that are otherwise replicated on all ranks.

        After a resume with different replicas, each starts at the mean of the old ones.
        Error-feedback residuals keep their sum over all senders, averaged over replicas.
        Local.
        """
        if self.n_replicas == 1:
            return state
        owner = self.replica_ranks[0]
        tensors = {}
        for name, placed in state.tensors.items():
            if placed.placement == "replicated" and placed.tensor.dtype.to_real().is_floating_point:
                placed = replace(placed, placement="replica", resize="mean", owner=owner)
            elif placed.pieces is not None and placed.resize == "keep":  # sharded by fully_shard
                pieces = replace(placed.pieces, party=self.replica_index, parties=self.n_replicas)
                placed = replace(placed, resize="mean", pieces=pieces)
            elif placed.pieces is not None:
                # Each replica numbers its senders from 0; a checkpoint counts them all.
                n_earlier_senders = sum(self.sender_counts[: self.replica_index])
                pieces = replace(
                    placed.pieces,
                    party=n_earlier_senders + placed.pieces.party,
                    parties=sum(self.sender_counts),
                )
                placed = replace(placed, pieces=pieces)
            tensors[name] = placed
        return State(tensors, state.counters)


def check_replicas_not_split(of_rank: Sequence[int], group_of: Sequence[int], scope: str) -> None:
    """Check that all ranks of each model replica belong to the same synchronization group. Local.

    Raises:
        ConfigError: two ranks of one replica are in different groups; the message names them.
    """
    group_of_replica: dict[int, int] = {}
    for rank, replica in enumerate(of_rank):
        group_of_first_rank = group_of_replica.setdefault(replica, group_of[rank])
        if group_of[rank] != group_of_first_rank:
            first = of_rank.index(replica)
            raise ConfigError(
                f'a [[sync]] rule with scope = "{scope}" would cut a replica in two: ranks {first} '
                f"and {rank} train the same copy of the model, but are in different groups. Use a "
                'wider scope, or a narrower exchange.scope, such as "size:2"'
            )


def check_replicas_connected(of_rank: Sequence[int], groups: Iterable[Sequence[int]]) -> None:
    """Check that every model replica synchronizes with every other, at least indirectly. Local.

    Args:
        of_rank: The replica index of each rank.
        groups: For every rule, the group index of each rank.

    Raises:
        ConfigError: two ranks never synchronize, not even through others; the message names them.
    """
    # Spread out from rank 0, through shared replicas and groups, until no further rank is reached.
    partitions = [of_rank, *groups]
    reached_before: set[int] = set()
    reached = {0}
    while reached != reached_before:
        reached_before = reached
        for group_of in partitions:
            reached_groups = {group_of[rank] for rank in reached}
            reached = {rank for rank, group in enumerate(group_of) if group in reached_groups}

    isolated = set(range(len(of_rank))) - reached
    if isolated:
        raise ConfigError(
            f"the [[sync]] rules never synchronize rank 0 with rank {min(isolated)}, so the two "
            'would train separate models. Add a rule with scope = "world", or widen the last '
            "one's scope"
        )


ScopeResolver = Callable[[str], tuple[int, ...]]
"""A function that maps a scope name to the group index of each rank."""


def assign_ranks_to_sync_groups(
    names: Iterable[str], scopes: ScopeResolver, topology: Topology, of_rank: Sequence[int]
) -> list[tuple[int, ...]]:
    """Work out which ranks synchronize their parameters with each other under each method. Local.

    `names` gives the scope of each `[[sync]]` section, such as "node" or "world". The result has,
    for each section, the group index of every rank.

    Raises:
        ConfigError: a scope splits a replica, or some replicas would never synchronize.
    """
    groups = []
    for name in names:
        if name == "cross":  # the only scope that depends on the replicas
            group_of = cross_node_sync_groups(topology, of_rank)
        else:
            group_of = scopes(name)
        check_replicas_not_split(of_rank, group_of, name)
        groups.append(group_of)
    check_replicas_connected(of_rank, groups)
    return groups


def cross_node_sync_groups(topology: Topology, of_rank: Sequence[int]) -> tuple[int, ...]:
    """Group the model replicas that have the same position on different nodes. Local.

    Returns each rank's group index for scope = "cross", which is its replica's index within its
    node.
    """
    group_of: list[int] = []
    for rank, replica in enumerate(of_rank):
        node_ranks = topology.ranks_on_node(topology.node_of[rank])
        replicas_on_node = list(dict.fromkeys(of_rank[other] for other in node_ranks))
        group_of.append(replicas_on_node.index(replica))
    return tuple(group_of)
