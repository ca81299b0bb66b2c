"""Which ranks hold equal parameters, and which of them belong together at every scope.

A replica is the ranks over which an exchange sums gradients at every step: all ranks, those of a
node, a group or a switch (`exchange.scope`), or a single rank (exchange.kind = "none").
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
class Replicas:
    """The replicas, and this rank's own."""

    of_rank: tuple[int, ...]
    """Rank -> replica number, by first appearance."""
    inside: Communicator
    """The ranks of this rank's replica."""
    rank: int
    """This rank, of all."""
    parties: tuple[int, ...] = ()
    """Replica -> how many its exchange has; see `state.Pieces`."""

    @classmethod
    def make(cls, comm: Communicator, of_rank: Sequence[int]) -> Replicas:
        """Collective. From rank -> replica number."""
        return cls(tuple(of_rank), comm.split_by(of_rank), comm.rank)

    def with_parties(self, comm: Communicator, exchange: State) -> Replicas:
        """Collective. The same, knowing the parties of every replica's exchange.

        Args:
            comm: All ranks.
            exchange: The state of this rank's.
        """
        own = max((p.pieces.parties for p in exchange.tensors.values() if p.pieces), default=0)
        parties = comm.allgather_json(own)
        firsts = [self.of_rank.index(number) for number in range(self.count)]
        return replace(self, parties=tuple(parties[rank] for rank in firsts))

    @property
    def count(self) -> int:
        """How many there are."""
        return max(self.of_rank) + 1

    @property
    def mine(self) -> int:
        """The number of this rank's."""
        return self.of_rank[self.rank]

    @property
    def ranks(self) -> tuple[int, ...]:
        """Of this rank's replica, ascending; the first writes its checkpoints."""
        return tuple(r for r, number in enumerate(self.of_rank) if number == self.mine)

    def each_its_own(self, state: State) -> State:
        """Local. A state whose replicated tensors are equal within a replica only.

        With other replicas than those that wrote it, every new one starts at the old ones' mean,
        and what waits in an exchange keeps its sum over all parties, as a mean over replicas.
        """
        if self.count == 1:
            return state
        owner = self.ranks[0]
        tensors = {}
        for name, placed in state.tensors.items():
            if placed.placement == "replicated" and placed.tensor.dtype.is_floating_point:
                placed = replace(placed, placement="replica", resize="mean", owner=owner)
            elif placed.pieces is not None and placed.resize == "keep":  # spread by fully_shard
                pieces = replace(placed.pieces, party=self.mine, parties=self.count)
                placed = replace(placed, resize="mean", pieces=pieces)
            elif placed.pieces is not None:  # each replica has parties of its own
                pieces = replace(
                    placed.pieces,
                    party=sum(self.parties[: self.mine]) + placed.pieces.party,
                    parties=sum(self.parties),
                )
                placed = replace(placed, pieces=pieces)
            tensors[name] = placed
        return State(tensors, state.counters)


def require_nested(of_rank: Sequence[int], group_of: Sequence[int], scope: str) -> None:
    """Local. Refuse groups that cut a replica, or that hold one each.

    Raises:
        ConfigError: names the ranks and what to do.
    """
    groups: dict[int, int] = {}
    for rank, replica in enumerate(of_rank):
        if groups.setdefault(replica, group_of[rank]) != group_of[rank]:
            first = of_rank.index(replica)
            raise ConfigError(
                f'a [[sync]] rule with scope = "{scope}" would cut a replica: ranks {first} and '
                f"{rank} hold equal parameters and are in different groups. Use a wider scope, or "
                'a narrower exchange.scope, such as "size:2"'
            )


def require_joined(of_rank: Sequence[int], groups: Iterable[Sequence[int]]) -> None:
    """Local. Refuse rules that leave some replicas apart for ever.

    Args:
        of_rank: Rank -> replica number.
        groups: Of every rule, rank -> group number.

    Raises:
        ConfigError: names two ranks that never meet, nor do those that they meet.
    """
    links = [of_rank, *groups]
    before: set[int] = set()
    joined = {0}
    while joined != before:
        before = joined
        for group_of in links:
            near = {group_of[rank] for rank in joined}
            joined = {rank for rank, group in enumerate(group_of) if group in near}
    if apart := set(range(len(of_rank))) - joined:
        raise ConfigError(
            f"the [[sync]] rules never bring rank 0 and rank {min(apart)} together: they would "
            'train apart for ever. Add a rule with scope = "world", or widen the last one\'s scope'
        )


Scopes = Callable[[str], tuple[int, ...]]
"""Scope -> (rank -> group number)."""


def rule_groups(
    names: Iterable[str], scopes: Scopes, topology: Topology, of_rank: Sequence[int]
) -> list[tuple[int, ...]]:
    """Return each rank's group number under each rule, given the rules' scopes. Local.

    Raises:
        ConfigError: a scope cuts a replica, or some replicas never meet.
    """
    groups = []
    for name in names:
        group_of = cross_groups(topology, of_rank) if name == "cross" else scopes(name)
        require_nested(of_rank, group_of, name)
        groups.append(group_of)
    require_joined(of_rank, groups)
    return groups


def cross_groups(topology: Topology, of_rank: Sequence[int]) -> tuple[int, ...]:
    """Local. Rank -> its replica's place among those of its node: the scope "cross"."""
    places: list[int] = []
    for rank, replica in enumerate(of_rank):
        node = topology.node_of[rank]
        on_node = list(dict.fromkeys(of_rank[r] for r in topology.ranks_on(node)))
        places.append(on_node.index(replica))
    return tuple(places)
