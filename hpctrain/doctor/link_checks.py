"""Tests the links between the nodes on each of their networks, and names the faulty ones."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict

from hpctrain.doctor.check_result import Finding
from hpctrain.host.interfaces import format_speed, has_useless_host_name
from hpctrain.transport import link_probe
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.link_probe import ProbedNode, format_hosts
from hpctrain.transport.network_choice import NETWORK_ENV
from hpctrain.transport.probed_networks import (
    Network,
    choose_networks,
    find_firewalled_nodes,
    find_networks,
)


def probe_nodes(comm: Communicator) -> tuple[list[ProbedNode], list[int]]:
    """Probe all networks from the first rank of each node. Collective.

    Returns:
        The result of each node, and the positions of the nodes with a useless name.
    """
    if comm.topology.n_nodes == 1:
        return [], []
    leaders = [ranks[0] for ranks in comm.topology.ranks_by_node]

    def gather(node: ProbedNode | None) -> list[ProbedNode]:
        by_rank = comm.allgather_json(asdict(node) if node else None)
        return [ProbedNode.from_json(by_rank[rank]) for rank in leaders]

    with ExitStack() as stack:
        own = stack.enter_context(link_probe.serve_link_tests()) if comm.rank in leaders else None
        nodes = gather(own)
        if own:
            successors = link_probe.list_ring_peers(leaders.index(comm.rank), len(nodes))
            own.links = link_probe.probe_links(own, {n: nodes[n] for n in successors})
        nodes = gather(own)
    is_misnamed = comm.allgather_json(bool(own) and has_useless_host_name())
    misnamed = [position for position, rank in enumerate(leaders) if is_misnamed[rank]]
    return nodes, misnamed


def judge_links(
    nodes: Sequence[ProbedNode],
    used: Sequence[str],
    misnamed: Sequence[int],
    *,
    uses_rdma: bool = False,
) -> Iterator[Finding]:
    """Yield the findings on the probe's results, and on the nodes with a useless name. Pure.

    Args:
        nodes: The results of the probe.
        used: The names of the interfaces that MPI may use for TCP on rank 0's node.
        misnamed: The positions of the nodes with a useless name.
        uses_rdma: True if MPI's messages bypass TCP, so that its choice of interface costs nothing.
    """
    if misnamed:
        text = f"the name of {format_hosts(nodes, misnamed)} leads to the loopback, or nowhere"
        fix = "torchrun fails there: use `hpctrain run --ddp`, or correct /etc/hosts"
        yield Finding("host_name", "warning", text, fix)
    if firewalled := find_firewalled_nodes(nodes):
        text = f"a firewall blocks TCP to {format_hosts(nodes, firewalled)}, except for MPI"
        fix = "ask the site to allow TCP among the nodes: DDP and the lost-node detection need it"
        yield Finding("firewall", "warning", text, fix)

    networks = find_networks(nodes)
    for network in networks:
        yield from _judge_network(network, nodes, is_used=network.name in used)
    fastest = choose_networks(networks, set(range(len(nodes))))
    slower = [each.name for each in networks if each.name in used and each not in fastest]
    if fastest and slower and not uses_rdma:
        text = f"MPI over TCP may use {' and '.join(slower)}, but {fastest[0].name} is better"
        fix = f"submitted jobs choose it; with mpirun, set {NETWORK_ENV}={fastest[0].name}"
        yield Finding("network_choice", "warning", text, fix)


def _judge_network(
    network: Network, nodes: Sequence[ProbedNode], *, is_used: bool
) -> Iterator[Finding]:
    name = network.name
    values = {"interface": name, "mbit_per_s": round(network.mbit_s)}
    fix = f"tell the site, and meanwhile exclude the node or select another network ({NETWORK_ENV})"
    lossy = {end for n, link in network.links if link.outcome == "mtu" for end in (n, link.peer)}
    if lossy:
        hosts = format_hosts(nodes, sorted(lossy - network.connected or lossy))
        text = f"{name} loses large messages of {hosts}, so an MTU there is wrong"
        yield Finding("link", "fault" if is_used else "warning", text, fix, values)
    elif network.broken:
        text = f"the link of {format_hosts(nodes, network.broken)} on {name} is dead or missing"
        yield Finding("link", "warning", text, fix, values)
    elif network.connects(set(range(len(nodes)))):
        yield Finding("link", "ok", f"{name}: {format_speed(network.mbit_s)}", values=values)
    elif network.links:
        yield Finding("link", "note", f"{name} does not connect all nodes", values=values)
    for node, mbit_s in network.find_slow_nodes().items():
        text = f"{nodes[node].host} has a slow link on {name}: {format_speed(mbit_s)}"
        yield Finding("link", "warning", text, fix, values)
