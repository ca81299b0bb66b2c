"""The placement of ranks on nodes, and the bytes that each collective sends between them.

The ranks of a node need not be contiguous, and nodes may hold different numbers of ranks.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property

from hpctrain.errors import ConfigError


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
                f"nodes must be numbered 0, 1, ... by first appearance; got {self.node_of}; "
                "for other labels, use Topology.from_node_labels"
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
        if not hosts:
            hosts = [f"node{node}" for node in node_of]
        return Topology(node_of, tuple(hosts))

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

    def with_simulated_nodes(self, n_nodes: int) -> Topology:
        """Divide one machine's ranks evenly into simulated nodes; no node has more than the first.

        Raises:
            ConfigError: The ranks are on several machines, or fewer than the nodes.
        """
        setting = f"topology.simulated_nodes = {n_nodes}"
        if self.n_nodes > 1:
            raise ConfigError(
                f"{setting} is for one machine, but this job has {self.describe()}; leave the "
                "key out to use the real nodes"
            )
        if self.size < n_nodes:
            raise ConfigError(
                f"{setting} needs at least {n_nodes} ranks, but this job has {self.size}; start "
                f"more, as with mpirun -n {n_nodes + 1}, or leave the key out"
            )
        node_of = tuple(rank * n_nodes // self.size for rank in range(self.size))
        return Topology(node_of, self.hosts)

    def describe(self) -> str:
        """Return a human-readable summary, such as "4 ranks on 2 nodes (2+2)"."""
        counts = [str(len(ranks)) for ranks in self.ranks_by_node]
        max_shown = 8
        if len(counts) > max_shown:
            counts = [*counts[: max_shown - 1], "..."]
        detail = f" ({'+'.join(counts)})" if self.n_nodes > 1 else ""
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

        The ranks of each node form a chain, whose head is the root on its node and the first rank
        elsewhere. The heads form a chain across the nodes, so the buffer enters each node once:

            root -> head of the next node -> head of the node after it
             |       |                        |
             v       v                        v
            the other ranks of each node, one after the other

        The heads form a binary tree instead where that is faster, because the buffer is too short
        to fill the chain's pipeline.

        Args:
            rank: The rank that asks.
            root: The rank that has the buffer.
            among: The ranks that take part, ascending; by default all.
            n_segments: The number of messages into which the buffer is divided; None for a chain.

        Returns:
            (source, destinations). The source is None at the root; other nodes come first.
        """
        root_node = self.node_of[root]
        chain_of_node: dict[int, list[int]] = {root_node: [root]}
        members = range(self.size) if among is None else among
        for other in members:
            if other != root:
                chain_of_node.setdefault(self.node_of[other], []).append(other)

        chain = chain_of_node[self.node_of[rank]]
        index = chain.index(rank)
        next_on_node = chain[index + 1 : index + 2]  # empty at the chain's end
        if index > 0:  # only the head talks to other nodes
            return chain[index - 1], tuple(next_on_node)

        nodes = sorted(chain_of_node, key=lambda node: (node - root_node) % self.n_nodes)
        heads = [chain_of_node[node][0] for node in nodes]
        # S segments pass a chain of n nodes in the time of about S + n messages. In a tree, every
        # head sends each segment twice, which takes about 2 (S + log2 n).
        fan_out = 1
        if n_segments is not None and n_segments + 2 * math.log2(len(heads)) < len(heads):
            fan_out = 2

        # The heads are arranged like a heap, which with a fan-out of 1 is a chain.
        position = heads.index(rank)
        first_child = fan_out * position + 1
        children = heads[first_child : first_child + fan_out]
        destinations = (*children, *next_on_node)
        if rank == root:
            return None, destinations
        parent = heads[(position - 1) // fan_out]
        return parent, destinations

    def intra_inter_node_bytes(self, rank: int, peer: int, nbytes: int) -> tuple[int, int]:
        """Classify a message from `rank` to `peer` as traffic within a node or between nodes.

        Returns (intra-node bytes, inter-node bytes). Both are 0 if a rank sends to itself.
        """
        if peer == rank:
            return 0, 0
        if self.node_of[rank] == self.node_of[peer]:
            return nbytes, 0
        return 0, nbytes

    def ring_allreduce_bytes(self, rank: int, nbytes: int) -> tuple[int, int]:
        """Return the bytes that `rank` sends in a ring all-reduce: 2(P-1)/P of `nbytes`.

        They all go to the next rank.
        """
        size = self.size
        successor = (rank + 1) % size
        # The reduce-scatter and the all-gather each take P - 1 steps, which send 1/P of the bytes.
        sent_bytes = 2 * (size - 1) * nbytes // size
        return self.intra_inter_node_bytes(rank, successor, sent_bytes)

    def allgather_sent_bytes(self, rank: int, parts: Sequence[int]) -> tuple[int, int]:
        """Return the bytes that `rank` sends in a ring all-gather of parts of the given sizes.

        It forwards every part to the next rank, except that rank's own.
        """
        successor = (rank + 1) % self.size
        return self.intra_inter_node_bytes(rank, successor, sum(parts) - parts[successor])

    def alltoall_bytes(self, rank: int, slice_bytes: int) -> tuple[int, int]:
        """Return the bytes that `rank` sends in an all-to-all: one slice to each other rank."""
        peers_on_node = len(self.ranks_on_node(self.node_of[rank])) - 1
        peers_elsewhere = self.size - 1 - peers_on_node
        return peers_on_node * slice_bytes, peers_elsewhere * slice_bytes


def labels_to_dense_ids(labels: Sequence[Hashable]) -> tuple[int, ...]:
    """Replace each label by a number 0, 1, ..., assigned in order of first appearance."""
    numbers: dict[Hashable, int] = {}
    return tuple(numbers.setdefault(label, len(numbers)) for label in labels)


def ranks_within_groups(groups: Sequence[int]) -> tuple[int, ...]:
    """Return each rank's index within its group, given each rank's group number."""
    counts: Counter[int] = Counter()
    ranks = []
    for group in groups:
        ranks.append(counts[group])
        counts[group] += 1
    return tuple(ranks)


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ascending rank numbers as "rank 3" or "ranks 0-2, 5"."""
    noun = "rank" if len(ranks) == 1 else "ranks"
    return f"{noun} {format_int_ranges(ranks)}"


def format_int_ranges(numbers: Sequence[int]) -> str:
    """Format ascending integers with consecutive ones as ranges, such as "0-2, 5"."""
    spans: list[list[int]] = []  # the first and last number of each range
    for number in numbers:
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in spans)


def format_count_with_noun(number: int, noun: str) -> str:
    """Format a number with a singular or plural noun, such as "2 nodes"."""
    ending = "" if number == 1 else "s"
    return f"{number} {noun}{ending}"
