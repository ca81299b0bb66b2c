"""The hardware hierarchy of a job (switches, nodes, NUMA domains), and rank groups by level.

`HardwareHierarchy.group_id_per_rank` turns a `scope`, or the key `topology.groups`, into a group
number for each rank. With two nodes of two ranks, "node" gives (0, 0, 1, 1) and "world" gives
(0, 0, 0, 0). These are the groups in which Leader SGD elects its local and global leaders.

The nodes are known from MPI, the NUMA domains from the CPU affinity, and the switches from SLURM.
SLURM_TOPOLOGY_ADDR names the switches above a node and the node itself ("root.leaf2.node12"), and
SLURM_TOPOLOGY_ADDR_PATTERN gives the kind of each part ("switch.switch.node"). Ranks started by
mpirun may have inherited the values of the first node, so an address is used only after validation:
its last part is this rank's node, the ranks of a node agree, and no two nodes share an address.
"""

from __future__ import annotations

import math
import os
import re
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from hpctrain.errors import UsageError
from hpctrain.transport.numa import current_numa_domain, group_ranks_by_numa
from hpctrain.transport.topology import Topology, labels_to_dense_ids

if TYPE_CHECKING:
    from hpctrain.transport.communicator import Communicator  # importing it loads NumPy

_RuleOrGroups = str | Sequence[Sequence[int]]
"""A value of `topology.groups`: a rule such as "nodes:4", or the ranks of each group."""

_ADDRESS_ENV = "SLURM_TOPOLOGY_ADDR"
_PATTERN_ENV = "SLURM_TOPOLOGY_ADDR_PATTERN"
_NODE_ENV = "SLURMD_NODENAME"
_POSITIVE_INTEGER = r"0*[1-9]\d{0,8}"

MERGE_FROM_NODES = 16
"""The fewest nodes at which "auto" merges small switches; fewer would often form a single group."""
MIN_GROUP_NODES = 4
"""The fewest nodes in a merged group.

With top-k, a group's nodes share one extra residual, so each holds at most about a quarter of it.
"""
GROUPS_CHECKSUM_KEY = "groups_checksum"


@dataclass(frozen=True)
class SlurmTopologyAddress:
    """One rank's position in the network, as given by SLURM's environment variables."""

    host: str
    """This rank's host name."""
    node: str = ""
    """SLURMD_NODENAME."""
    address: str = ""
    """SLURM_TOPOLOGY_ADDR."""
    pattern: str = ""
    """SLURM_TOPOLOGY_ADDR_PATTERN."""

    @staticmethod
    def from_env(host: str, env: Mapping[str, str]) -> SlurmTopologyAddress:
        """Read this rank's network position from SLURM_TOPOLOGY_ADDR and related variables.

        Local.
        """
        return SlurmTopologyAddress(
            host=host,
            node=env.get(_NODE_ENV, ""),
            address=env.get(_ADDRESS_ENV, ""),
            pattern=env.get(_PATTERN_ENV, ""),
        )

    def parse_switches_and_node(self) -> tuple[tuple[str, ...], str]:
        """Split SLURM's topology address into network switch names and the node name. Local.

        The switches are listed from the top of the tree down. The node name may contain dots.

        Raises:
            ValueError: the two variables do not describe a path that ends at this rank's node.
        """
        if not self.address:
            raise ValueError(f"{_ADDRESS_ENV} is not set")
        if not self.pattern:
            raise ValueError(f"{_PATTERN_ENV} is not set")

        kinds = self.pattern.split(".")
        names = self.address.split(".", maxsplit=len(kinds) - 1)
        if kinds[-1] != "node" or len(names) != len(kinds):
            raise ValueError(
                f'{_ADDRESS_ENV}="{self.address}" does not fit {_PATTERN_ENV}="{self.pattern}"'
            )
        *switches, node_name = names

        # SLURM's name of a node may differ from its host name, and either may include a domain.
        full_names = {self.node, self.host}
        short_names = {name.partition(".")[0] for name in full_names}
        if not node_name or node_name not in full_names | short_names:
            raise ValueError(
                f'{_ADDRESS_ENV}="{self.address}" names another node than {self.host}: inherited '
                "from the node where the launcher was started"
            )
        return tuple(switches), node_name


@dataclass(frozen=True)
class NetworkSwitchPaths:
    """For each rank, the chain of network switches from the top of the tree to its node.

    If SLURM does not provide them, it holds the reason instead.
    """

    paths: tuple[tuple[str, ...], ...] | None
    """Each rank's switch names from the top down, () without switches; None if unknown."""
    reason: str
    """Explanation of why switches are unknown or absent; "" if there are some."""


def resolve_switch_paths(
    addresses: Sequence[SlurmTopologyAddress], topology: Topology
) -> NetworkSwitchPaths:
    """Return the chain of network switches above each rank's node, according to SLURM. Local.

    The ranks' topology addresses are validated first; if they are inconsistent, the result holds
    the reason instead.

    Args:
        addresses: One address per rank, in rank order.
        topology: The node placement of the same ranks.
    """
    if not any(address.address for address in addresses):
        reason = f"{_ADDRESS_ENV} is not set (no SLURM step, or an old SLURM)"
        return NetworkSwitchPaths(None, reason)

    paths: list[tuple[str, ...]] = []
    node_of_name: dict[str, int] = {}
    for rank, address in enumerate(addresses):
        try:
            switches, name = address.parse_switches_and_node()
        except ValueError as error:
            return NetworkSwitchPaths(None, f"rank {rank} on {address.host}: {error}")

        node = topology.node_of[rank]
        first = topology.ranks_on_node(node)[0]
        if first < rank and paths[first] != switches:
            reason = f"ranks {first} and {rank} share a node but name different switches"
            return NetworkSwitchPaths(None, reason)

        first_node_with_name = node_of_name.setdefault(name, node)
        if node != first_node_with_name:
            return NetworkSwitchPaths(
                None,
                f'ranks on several nodes have the address of node "{name}": inherited from the '
                "node where the launcher was started",
            )
        paths.append(switches)

    reason = ""
    if not any(paths):
        reason = "SLURM names no switch (no topology plugin is configured)"
    return NetworkSwitchPaths(tuple(paths), reason)


def parse_rank_groups(groups: Sequence[Sequence[int]], size: int) -> tuple[int, ...]:
    """Convert user-defined groups of ranks to a tuple of each rank's group number. Local.

    For example, [[0, 2], [1]] becomes (0, 1, 0).

    Raises:
        UsageError: a group names a rank that does not exist, or a rank is in two or in none.
    """
    group_of: dict[int, int] = {}
    for number, ranks in enumerate(groups):
        for rank in ranks:
            if not 0 <= rank < size:
                raise UsageError(
                    f"group {number} names rank {rank}; this run has ranks 0 to {size - 1}"
                )
            if rank in group_of:
                raise UsageError(
                    f"rank {rank} is in group {group_of[rank]} and in group {number}; groups must "
                    "not overlap"
                )
            group_of[rank] = number

    missing = [str(rank) for rank in range(size) if rank not in group_of]
    if missing:
        raise UsageError(f"no group has rank(s) {', '.join(missing)}; every rank needs one")
    return tuple(group_of[rank] for rank in range(size))


def check_rank_groups_config(groups: _RuleOrGroups, scopes: Sequence[str] = ()) -> None:
    """Validate the `topology.groups` setting, which divides the ranks into groups. Local.

    The hardware is not known yet, so this checks only that the value could be valid on some
    machine, for methods with these `scopes`.

    Raises:
        UsageError: there is no such rule, it does not suit a scope, or the lists do not hold the
            ranks from 0 on once each.
    """
    if groups == "auto" and "group" in scopes:
        raise UsageError(
            'the groups "auto" only route messages and can change at a requeue, so they cannot '
            'serve scope = "group"; name the groups, as with "nodes:2" or "switch"'
        )
    if not isinstance(groups, str):
        n_listed = sum(len(ranks) for ranks in groups)
        parse_rank_groups(groups, size=max(1, n_listed))  # every job has a rank 0
    elif groups not in ("numa", "switch"):
        # "numa" and "switch" need the real hardware. Every other valid rule works for one rank.
        smallest_job = HardwareHierarchy.from_node_and_rank_counts(nodes=1, ranks_per_node=1)
        smallest_job.group_ranks(groups)


@dataclass(frozen=True)
class HardwareHierarchy:
    """The switches, nodes and NUMA domains on which the ranks of a job run."""

    topology: Topology
    switches: NetworkSwitchPaths
    domains: tuple[int | None, ...]
    """The NUMA domain that each rank is bound to, or None if it is not bound to one."""

    @staticmethod
    def gather_from_all_ranks(comm: Communicator, env: Mapping[str, str]) -> HardwareHierarchy:
        """Find the network switches, node and NUMA domain of every rank. Collective.

        Each rank reads its SLURM variables and CPU affinity, and these are all-gathered.

        The result is identical on all ranks.
        """
        topology = comm.topology
        address = SlurmTopologyAddress.from_env(topology.hosts[comm.rank], env)
        gathered = comm.allgather_json((asdict(address), current_numa_domain()))
        addresses = [SlurmTopologyAddress(**fields) for fields, _ in gathered]
        domains = tuple(domain for _, domain in gathered)
        switches = resolve_switch_paths(addresses, topology)
        return HardwareHierarchy(topology, switches, domains)

    @staticmethod
    def from_node_and_rank_counts(nodes: int, ranks_per_node: int) -> HardwareHierarchy:
        """Build the rank layout of a planned job from its node count and ranks per node. Local.

        Its network switches and NUMA domains are unknown, since the job has not started.
        """
        size = nodes * ranks_per_node
        node_of = [rank // ranks_per_node for rank in range(size)]
        topology = Topology.from_node_labels(node_of)
        switches = NetworkSwitchPaths(None, "the job has not started")
        return HardwareHierarchy(topology, switches, domains=(None,) * size)

    @property
    def knows_switches(self) -> bool:
        """True if SLURM has named a switch for every node."""
        return self.switches.paths is not None and all(self.switches.paths)

    def group_id_per_rank(self, scope: str, groups: _RuleOrGroups) -> tuple[int, ...]:
        """Divide the ranks into groups as `scope` says, and return each rank's group number. Local.

        "rank" puts every rank in a group of its own, a level such as "node" groups by hardware, and
        "group" uses `groups`, the value of the `topology.groups` setting.

        Raises:
            UsageError: the groups do not fit the ranks, or the level is unknown.
        """
        if scope == "rank":
            return tuple(range(self.topology.size))
        if scope != "group":
            return self.group_ranks(scope)
        if isinstance(groups, str):
            return self.group_ranks(groups)
        return parse_rank_groups(groups, self.topology.size)

    def group_ranks(self, rule: str) -> tuple[int, ...]:
        """Group the ranks by a hardware level or a size, and return each rank's group number.

        Groups are numbered by first appearance. Local.

        Args:
            rule: "node", "numa", "switch" (the leaf switch), "world", "auto", "size:N" or
                "nodes:N". The last two group N consecutive ranks or nodes, and the last group takes
                the rest. "auto" means the switches, of which a large job merges those with few
                nodes, or else about √M equal groups of the M nodes.

        Raises:
            UsageError: There is no such rule, or that level of the hierarchy is unknown.
        """
        topology = self.topology
        if rule == "node":
            return topology.node_of
        if rule == "world":
            return (0,) * topology.size
        if rule == "numa":
            return group_ranks_by_numa(self.domains, topology)
        if rule == "switch":
            return self._group_ranks_by_switch()
        if rule == "auto" and self.knows_switches:
            return self._merge_small_switches()
        if rule == "auto":
            # This size gives a node the fewest peers: √M in its group, and √M in the others.
            n_groups = round(math.sqrt(topology.n_nodes))
            return tuple(node * n_groups // topology.n_nodes for node in topology.node_of)

        unit, _, number = rule.partition(":")
        if re.fullmatch(_POSITIVE_INTEGER, number):
            per_group = int(number)
            if unit == "size":
                return tuple(rank // per_group for rank in range(topology.size))
            if unit == "nodes":
                return tuple(node // per_group for node in topology.node_of)
        raise UsageError(
            f'unknown rule "{rule}" for grouping the ranks: choose node, numa, switch, world, '
            "size:N (N ranks each), nodes:N (N nodes each) or auto"
        )

    def _group_ranks_by_switch(self) -> tuple[int, ...]:
        """Return the number of each rank's leaf switch, or raise `UsageError` if it is unknown."""
        paths = self.switches.paths
        if paths is None or not all(paths):
            reason = self.switches.reason or "not every node has a switch"
            raise UsageError(
                f'cannot form groups by "switch": {reason}; use node, nodes:N, world or size:N'
            )
        # Two ranks share their leaf switch if their whole paths from the top are equal.
        return labels_to_dense_ids(paths)

    def _merge_small_switches(self) -> tuple[int, ...]:
        """Merge adjacent switches into groups, and return each rank's group number.

        Each merged group has at least `MIN_GROUP_NODES` nodes. Nothing is merged if the job has
        fewer than `MERGE_FROM_NODES` nodes, or if every node has its own switch.
        """
        paths = self.switches.paths
        assert paths is not None
        nodes_left = self.topology.n_nodes
        nodes_below = Counter(paths[ranks[0]] for ranks in self.topology.ranks_by_node)
        # If every node has its own switch, summing within groups saves no uplink traffic.
        if nodes_left < MERGE_FROM_NODES or len(nodes_below) == nodes_left:
            return labels_to_dense_ids(paths)

        group_of = {}
        group = group_nodes = 0
        for path, nodes in sorted(nodes_below.items()):  # switches with one parent are adjacent
            # Begin a new group once this one is large enough, if the rest can fill another.
            if min(group_nodes, nodes_left) >= MIN_GROUP_NODES:
                group += 1
                group_nodes = 0
            group_of[path] = group
            group_nodes += nodes
            nodes_left -= nodes
        return labels_to_dense_ids([group_of[path] for path in paths])


def checksum_groups(group_of_rank: tuple[int, ...]) -> int:
    """Return the number by which a checkpoint of top-k identifies its groups. Local, pure."""
    return zlib.crc32(str(group_of_rank).encode())


class RankGroupResolver:
    """Divides a running job's ranks into groups by a scope. Collective to create.

    Args:
        comm: All ranks.
        groups: The value of `topology.groups`, which the scope "group" refers to.
    """

    def __init__(self, comm: Communicator, groups: _RuleOrGroups) -> None:
        self._hierarchy = HardwareHierarchy.gather_from_all_ranks(comm, os.environ)
        self.rank = comm.rank
        self.groups = groups

    def __call__(self, scope: str) -> tuple[int, ...]:
        """Return each rank's group number; see `HardwareHierarchy.group_id_per_rank`. Local."""
        return self._hierarchy.group_id_per_rank(scope, self.groups)

    def describe_source(self) -> str:
        """Say for the log where the groups of the scope "group" come from. Local."""
        if self.groups not in ("auto", "switch"):
            return "as configured"
        if self._hierarchy.knows_switches:
            return "by SLURM's switches"
        return "in node order, as the switches are unknown"
