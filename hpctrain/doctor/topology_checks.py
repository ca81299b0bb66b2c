"""Report a job's switches, nodes, NUMA domains and rank groups, as findings and as a tree."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.tree import Tree

from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.system_info import Facts
from hpctrain.transport.network_hierarchy import (
    HardwareHierarchy,
    NetworkSwitchPaths,
    SlurmTopologyAddress,
    resolve_switch_paths,
)
from hpctrain.transport.topology import (
    Topology,
    format_count_with_noun,
    format_int_ranges,
    format_ranks,
)
from hpctrain.units import join_truncated

_MAX_DRAWN_NODES = 32
_EDGE_NODES = 4


def report_groups_and_switches(ranks: Sequence[Facts], topology: Topology) -> Iterator[Finding]:
    """Report the number of per-node rank groups, and the switches that nodes are attached to.

    The network switches are known only under SLURM.
    """
    if topology.size > 1:
        text = f"{topology.n_nodes}, one per node (hpctrain topology draws them, and others)"
        yield Finding("groups", "ok", text, values={"of_rank": list(topology.node_of)})
    allocation = ranks[0].allocation
    slurm = allocation is not None and allocation.scheduler == "SLURM"
    if topology.n_nodes == 1 or not (slurm or any(rank.topology for rank in ranks)):
        return
    addresses = [SlurmTopologyAddress.from_env(rank.host, rank.topology) for rank in ranks]
    info = resolve_switch_paths(addresses, topology)
    if info.paths is None:
        yield Finding("switches", "note", f"unknown: {info.reason}", values={"above": None})
    elif info.reason:
        yield Finding("switches", "note", info.reason, values={"above": []})
    else:
        leaves = list(dict.fromkeys(info.paths))
        shown = join_truncated([".".join(leaf) for leaf in leaves], shown=8)
        text = f"{len(leaves)} next to the nodes: {shown}"
        yield Finding("switches", "ok", text, values={"above": [list(a) for a in info.paths]})


def build_topology_tree(
    hierarchy: HardwareHierarchy, groups: Sequence[int], *, full: bool = False
) -> Tree:
    """Build a printable tree of the job's switches, nodes, NUMA domains, ranks and groups.

    NUMA domains appear only on nodes whose ranks are bound to several.

    Args:
        hierarchy: The hardware hierarchy of the ranks.
        groups: The group number of each rank.
        full: Show every node, however many there are.
    """
    topology = hierarchy.topology
    switches = hierarchy.switches
    tree = Tree(f"{topology.describe()}, {format_count_with_noun(len(set(groups)), 'group')}")
    branches: dict[tuple[str, ...], Tree] = {(): tree}
    by_switch: dict[tuple[str, ...], list[int]] = {}
    for node in range(topology.n_nodes):
        switch_path = switches.paths[topology.ranks_on_node(node)[0]] if switches.paths else ()
        by_switch.setdefault(switch_path, []).append(node)
    for switch_path, nodes in by_switch.items():
        for depth in range(1, len(switch_path) + 1):
            path = switch_path[:depth]
            if path not in branches:
                count = sum(len(by_switch[other]) for other in by_switch if other[:depth] == path)
                label = f"switch {path[-1]}  {format_count_with_noun(count, 'node')}"
                branches[path] = branches[path[:-1]].add(label)
        _add_nodes_to_tree(branches[switch_path], nodes, hierarchy, groups, full)
    return tree


def explain_missing_topology(topology: Topology, switches: NetworkSwitchPaths) -> list[str]:
    """Return notes to print below the tree of switches, nodes and ranks.

    They explain what is missing from it: the switches are unknown, or only one process was started.
    """
    if topology.size == 1:
        return ["One process; under the launcher all ranks are drawn: mpirun -n 4 ..."]
    if switches.paths is None and topology.n_nodes > 1:
        return [f"Switches unknown: {switches.reason}."]
    return []


def _add_nodes_to_tree(
    tree: Tree, nodes: Sequence[int], hardware: HardwareHierarchy, groups: Sequence[int], full: bool
) -> None:
    """Add each compute node, with its ranks and NUMA domains, to a printable tree.

    Of a long list of nodes, only the first and last few are shown, unless `full` is True.
    """
    topology = hardware.topology
    shown = list(nodes)
    n_hidden = 0
    if not full and len(nodes) > _MAX_DRAWN_NODES:
        n_hidden = len(nodes) - 2 * _EDGE_NODES
        shown = [*nodes[:_EDGE_NODES], *nodes[-_EDGE_NODES:]]
    hosts = {node: topology.hosts[topology.ranks_on_node(node)[0]] for node in shown}
    width = max(len(host) for host in hosts.values())
    labels = {node: format_ranks(topology.ranks_on_node(node)) for node in shown}
    ranks_width = max(len(label) for label in labels.values())
    for index, node in enumerate(shown):
        if n_hidden and index == _EDGE_NODES:
            inside = nodes[_EDGE_NODES:-_EDGE_NODES]
            ranks = sorted(rank for hidden in inside for rank in topology.ranks_on_node(hidden))
            tree.add(f"... {n_hidden} more nodes, {format_ranks(ranks)} (--full draws them)")
        in_groups = _format_rank_groups(topology.ranks_on_node(node), groups)
        branch = tree.add(f"{hosts[node]:<{width}}  {labels[node]:<{ranks_width}}  {in_groups}")
        for domain, ranks in _ranks_by_numa_domain(node, hardware).items():
            in_groups = _format_rank_groups(ranks, groups)
            branch.add(f"numa {domain}  {format_ranks(ranks)}  {in_groups}")


def _ranks_by_numa_domain(node: int, hierarchy: HardwareHierarchy) -> dict[int, list[int]]:
    """Return a node's ranks per NUMA domain; {} if some are unbound or all share one."""
    by_domain: dict[int, list[int]] = {}
    for rank in hierarchy.topology.ranks_on_node(node):
        domain = hierarchy.domains[rank]
        if domain is None:
            return {}
        by_domain.setdefault(domain, []).append(rank)
    return by_domain if len(by_domain) > 1 else {}


def _format_rank_groups(ranks: Sequence[int], groups: Sequence[int]) -> str:
    """Describe which group each of these ranks belongs to, as a label for display.

    Examples: "group 0", or "0-1 in group 0; 2 in group 1".
    """
    by_group: dict[int, list[int]] = {}
    for rank in ranks:
        by_group.setdefault(groups[rank], []).append(rank)
    if len(by_group) == 1:
        return f"group {groups[ranks[0]]}"
    labels = [f"{format_int_ranges(part)} in group {group}" for group, part in by_group.items()]
    return "; ".join(labels)
