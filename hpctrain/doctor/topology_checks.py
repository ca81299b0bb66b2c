"""Report a job's switches, nodes, NUMA domains and rank groups, as findings and as a tree."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.tree import Tree

from hpctrain.doctor.facts import Facts
from hpctrain.doctor.finding import Finding, some
from hpctrain.transport.hierarchy import Address, Levels, Switches, find_switches
from hpctrain.transport.topology import Topology, fold, format_count, name_ranks

_SHOWN_NODES = 32
_AT_THE_ENDS = 4


def check(ranks: Sequence[Facts], topology: Topology) -> Iterator[Finding]:
    """Report the rank groups and the nodes' leaf switches, which only SLURM provides."""
    if topology.size > 1:
        text = f"{topology.n_nodes}, one per node (hpctrain topology draws them, and others)"
        yield Finding("groups", "ok", text, values={"of_rank": list(topology.node_of)})
    allocation = ranks[0].allocation
    slurm = allocation is not None and allocation.scheduler == "SLURM"
    if topology.n_nodes == 1 or not (slurm or any(rank.topology for rank in ranks)):
        return
    info = find_switches([Address.of(rank.host, rank.topology) for rank in ranks], topology)
    if info.above is None:
        yield Finding("switches", "note", f"unknown: {info.reason}", values={"above": None})
    elif info.reason:
        yield Finding("switches", "note", info.reason, values={"above": []})
    else:
        leaves = list(dict.fromkeys(info.above))
        text = f"{len(leaves)} next to the nodes: {some(['.'.join(leaf) for leaf in leaves], 8)}"
        yield Finding("switches", "ok", text, values={"above": [list(a) for a in info.above]})


def draw(hierarchy: Levels, groups: Sequence[int], *, full: bool = False) -> Tree:
    """Build a printable tree of the job's switches, nodes, NUMA domains, ranks and groups.

    NUMA domains appear only on nodes whose ranks are bound to several. Local.

    Args:
        hierarchy: The hardware hierarchy of the ranks.
        groups: The group number of each rank.
        full: Show every node, however many there are.
    """
    topology, switches = hierarchy.topology, hierarchy.switches
    tree = Tree(f"{topology.describe()}, {format_count(len(set(groups)), 'group')}")
    branches: dict[tuple[str, ...], Tree] = {(): tree}
    by_switch: dict[tuple[str, ...], list[int]] = {}
    for node in range(topology.n_nodes):
        switch_path = switches.above[topology.ranks_on(node)[0]] if switches.above else ()
        by_switch.setdefault(switch_path, []).append(node)
    for switch_path, nodes in by_switch.items():
        for depth in range(1, len(switch_path) + 1):
            path = switch_path[:depth]
            if path not in branches:
                below = [
                    n
                    for other, attached in by_switch.items()
                    if other[:depth] == path
                    for n in attached
                ]
                label = f"switch {path[-1]}  {format_count(len(below), 'node')}"
                branches[path] = branches[path[:-1]].add(label)
        _hang(branches[switch_path], nodes, hierarchy, groups, full)
    return tree


def remarks(topology: Topology, switches: Switches) -> list[str]:
    """Return notes on what the topology tree cannot show, such as unknown switches. Local."""
    if topology.size == 1:
        return ["One process; under the launcher all ranks are drawn: mpirun -n 4 ..."]
    if switches.above is None and topology.n_nodes > 1:
        return [f"Switches unknown: {switches.reason}."]
    return []


def _hang(
    tree: Tree, nodes: Sequence[int], hierarchy: Levels, groups: Sequence[int], full: bool
) -> None:
    """Add a branch per node to the tree; of a long list only the first and last, unless `full`."""
    topology = hierarchy.topology
    shown = list(nodes)
    n_hidden = 0
    if not full and len(nodes) > _SHOWN_NODES:
        n_hidden = len(nodes) - 2 * _AT_THE_ENDS
        shown = [*nodes[:_AT_THE_ENDS], *nodes[-_AT_THE_ENDS:]]
    hosts = {node: topology.hosts[topology.ranks_on(node)[0]] for node in shown}
    width = max(len(host) for host in hosts.values())
    labels = {node: name_ranks(topology.ranks_on(node)) for node in shown}
    ranks_width = max(len(label) for label in labels.values())
    for index, node in enumerate(shown):
        if n_hidden and index == _AT_THE_ENDS:
            inside = nodes[_AT_THE_ENDS:-_AT_THE_ENDS]
            ranks = sorted(rank for hidden in inside for rank in topology.ranks_on(hidden))
            tree.add(f"... {n_hidden} more nodes, {name_ranks(ranks)} (--full draws them)")
        in_groups = _groups_text(topology.ranks_on(node), groups)
        branch = tree.add(f"{hosts[node]:<{width}}  {labels[node]:<{ranks_width}}  {in_groups}")
        for domain, ranks in _domains_of(node, hierarchy).items():
            branch.add(f"numa {domain}  {name_ranks(ranks)}  {_groups_text(ranks, groups)}")


def _domains_of(node: int, hierarchy: Levels) -> dict[int, list[int]]:
    """Return a node's ranks per NUMA domain; {} if some are unbound or all share one. Local."""
    by_domain: dict[int, list[int]] = {}
    for rank in hierarchy.topology.ranks_on(node):
        domain = hierarchy.domains[rank]
        if domain is None:
            return {}
        by_domain.setdefault(domain, []).append(rank)
    return by_domain if len(by_domain) > 1 else {}


def _groups_text(ranks: Sequence[int], groups: Sequence[int]) -> str:
    """Format the groups of some ranks, as "group 0" or "0-1 in group 0; 2 in group 1". Local."""
    by_group: dict[int, list[int]] = {}
    for rank in ranks:
        by_group.setdefault(groups[rank], []).append(rank)
    if len(by_group) == 1:
        return f"group {groups[ranks[0]]}"
    return "; ".join(f"{fold(members)} in group {number}" for number, members in by_group.items())
