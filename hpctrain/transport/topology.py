"""The placement of ranks on nodes, and the bytes that each collective sends between them.

The ranks of a node need not be contiguous, and nodes may hold different numbers of ranks.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Topology:
    """The mapping of a communicator's ranks to nodes and host names.

    All methods are local and give the same result on every rank. Byte counts are returned as
    (intra-node, inter-node).
    """

    node_of: tuple[int, ...]
    """The node number of each rank; nodes are numbered by first appearance."""
    hosts: tuple[str, ...]
    """The host name of each rank."""

    def __post_init__(self) -> None:
        if not self.node_of or len(self.node_of) != len(self.hosts):
            raise ValueError(
                f"a topology needs at least one rank and one host name for each; got "
                f"{len(self.node_of)} node numbers and {len(self.hosts)} host names"
            )
        if self.node_of != labels_to_dense_ids(self.node_of):
            raise ValueError(
                f"nodes are numbered 0, 1, ... by first appearance; got {self.node_of}; "
                "Topology.from_node_labels numbers any labels"
            )

    @staticmethod
    def from_node_labels(
        labels: Sequence[Hashable], hosts: Sequence[str] | None = None
    ) -> Topology:
        """Build the mapping of ranks to nodes from one label per rank, such as its host name.

        Ranks with equal labels share a node. If `hosts` is not given, the host names are node0,
        node1, ...
        """
        node_of = labels_to_dense_ids(labels)
        return Topology(node_of, tuple(hosts or (f"node{node}" for node in node_of)))

    @property
    def size(self) -> int:
        """Total number of ranks on all nodes."""
        return len(self.node_of)

    @property
    def n_nodes(self) -> int:
        """Number of nodes (machines) on which the ranks run."""
        return len(self.ranks_by_node)

    @cached_property
    def ranks_by_node(self) -> tuple[tuple[int, ...], ...]:
        """The ranks on each node, in ascending order."""
        ranks: list[list[int]] = [[] for _ in range(max(self.node_of) + 1)]
        for rank, node in enumerate(self.node_of):
            ranks[node].append(rank)
        return tuple(map(tuple, ranks))

    def ranks_on_node(self, node: int) -> tuple[int, ...]:
        """Return the ranks on a node, in ascending order."""
        return self.ranks_by_node[node]

    @cached_property
    def local_ranks(self) -> tuple[int, ...]:
        """The local rank of each rank: its index among the ranks of its node."""
        return ranks_within_groups(self.node_of)

    def local_rank(self, rank: int) -> int:
        """Return a rank's index among the ranks of its node, starting at 0."""
        return self.local_ranks[rank]

    def same_node(self, a: int, b: int) -> bool:
        """Return whether two ranks are on the same node."""
        return self.node_of[a] == self.node_of[b]

    def for_rank_subset(self, ranks: Sequence[int]) -> Topology:
        """Return the rank-to-node mapping of only these ranks, as for a sub-communicator.

        They are renumbered 0, 1, ... in the given order.
        """
        hosts = [self.hosts[rank] for rank in ranks]
        return Topology.from_node_labels([self.node_of[rank] for rank in ranks], hosts)

    def describe(self) -> str:
        """Return a human-readable summary, such as "4 ranks on 2 nodes (2+2)"."""
        counts = [str(len(ranks)) for ranks in self.ranks_by_node]
        shown = counts if len(counts) <= 8 else [*counts[:7], "..."]
        detail = f" ({'+'.join(shown)})" if self.n_nodes > 1 else ""
        nodes = format_count_with_noun(self.n_nodes, "node")
        return f"{format_count_with_noun(self.size, 'rank')} on {nodes}{detail}"

    def broadcast_chain_neighbors(
        self,
        rank: int,
        root: int,
        among: Sequence[int] | None = None,
        n_segments: int | None = None,
    ) -> tuple[int | None, tuple[int, ...]]:
        """Return the rank that `rank` receives a broadcast from, and the ranks it forwards it to.

        One leader per node (the root on its node, the first rank elsewhere) forms a chain across
        the nodes, and within each node a chain starts at the leader. So the buffer enters each node
        once. The leaders form a binary tree instead where that is faster, because the buffer is too
        short to fill the chain's pipeline.

        Args:
            rank: The rank that asks.
            root: The rank that has the buffer.
            among: The ranks that take part, ascending; by default all.
            n_segments: The number of messages into which the buffer is divided; None for a chain.

        Returns:
            (source, destinations). The source is None at the root; other nodes come first.
        """
        by_node: dict[int, list[int]] = {self.node_of[root]: [root]}
        members = range(self.size) if among is None else among
        for other in members:
            if other != root:
                by_node.setdefault(self.node_of[other], []).append(other)
        nodes = sorted(by_node, key=lambda node: (node - self.node_of[root]) % self.n_nodes)
        is_short = n_segments is not None and n_segments + 2 * math.log2(len(nodes)) < len(nodes)
        fan_out = 2 if is_short else 1
        hop, chain = nodes.index(self.node_of[rank]), by_node[self.node_of[rank]]
        index = chain.index(rank)
        if index:
            return chain[index - 1], tuple(chain[index + 1 : index + 2])
        children = nodes[fan_out * hop + 1 : fan_out * (hop + 1) + 1]
        destinations = (*(by_node[node][0] for node in children), *chain[1:2])
        return by_node[nodes[(hop - 1) // fan_out]][0] if hop else None, destinations

    def intra_inter_node_bytes(self, rank: int, peer: int, nbytes: int) -> tuple[int, int]:
        """Classify a message from `rank` to `peer` as traffic within a node or between nodes.

        Returns (intra-node bytes, inter-node bytes). Both are 0 if a rank sends to itself.
        """
        if peer == rank:
            return 0, 0
        return (nbytes, 0) if self.same_node(rank, peer) else (0, nbytes)

    def ring_allreduce_bytes(self, rank: int, nbytes: int) -> tuple[int, int]:
        """Return the bytes that `rank` sends in a ring all-reduce: 2(P-1)/P of `nbytes`.

        They all go to the next rank.
        """
        size = self.size
        return self.intra_inter_node_bytes(rank, (rank + 1) % size, 2 * (size - 1) * nbytes // size)

    def allgather_sent_bytes(self, rank: int, parts: Sequence[int]) -> tuple[int, int]:
        """Return the bytes that `rank` sends in a ring all-gather of parts of the given sizes.

        It forwards every part to the next rank, except that rank's own.
        """
        successor = (rank + 1) % self.size
        return self.intra_inter_node_bytes(rank, successor, sum(parts) - parts[successor])

    def alltoall_bytes(self, rank: int, slice_bytes: int) -> tuple[int, int]:
        """Return the bytes that `rank` sends in an all-to-all: one slice to each other rank."""
        peers = len(self.ranks_on_node(self.node_of[rank])) - 1
        return peers * slice_bytes, (self.size - 1 - peers) * slice_bytes


def labels_to_dense_ids(labels: Sequence[Hashable]) -> tuple[int, ...]:
    """Replace each label by a number 0, 1, ..., assigned in order of first appearance. Local."""
    numbers: dict[Hashable, int] = {}
    return tuple(numbers.setdefault(label, len(numbers)) for label in labels)


def ranks_within_groups(groups: Sequence[int]) -> tuple[int, ...]:
    """Return each rank's index within its group, given each rank's group number. Local."""
    counts: Counter[int] = Counter()
    ranks = []
    for group in groups:
        ranks.append(counts[group])
        counts[group] += 1
    return tuple(ranks)


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ascending rank numbers as "rank 3" or "ranks 0-2, 5". Local."""
    return f"rank{'' if len(ranks) == 1 else 's'} {format_int_ranges(ranks)}"


def format_int_ranges(numbers: Sequence[int]) -> str:
    """Format ascending integers with consecutive ones as ranges, such as "0-2, 5". Local."""
    spans: list[list[int]] = []
    for number in numbers:
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in spans)


def format_count_with_noun(number: int, noun: str) -> str:
    """Format a number with a singular or plural noun, such as "2 nodes". Local."""
    return f"{number} {noun}{'' if number == 1 else 's'}"
