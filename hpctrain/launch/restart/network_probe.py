"""Probes a job's networks before MPI starts, and chooses one for the next attempt.

The nodes meet through files in a shared folder, so the probe ends in time even if all of its ports
are blocked. Each node writes two files and reads those of four peers.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from hpctrain.host.interfaces import format_speed
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.runs.checkpoint.atomic_io import PRIVATE_MODE, write_atomic
from hpctrain.transport import link_probe
from hpctrain.transport.link_probe import ProbedNode, format_hosts
from hpctrain.transport.network_choice import NETWORK_ENV, find_named_interfaces
from hpctrain.transport.openmpi_tuning import find_likely_mca_param_files
from hpctrain.transport.probed_networks import Network, choose_networks, find_networks

_WAIT_S = 25.0
"""Time for a peer to start, and again for it to finish."""
_NODES_PER_FOLDER = 32
"""Nodes poll by listing a folder, which stays short this way."""


@dataclass(frozen=True)
class NetworkChoice:
    """What a job does with the results of the probe."""

    network: str = ""
    """The value for HPCTRAIN_NETWORK, or "" to leave the choice to the libraries."""
    left_out: list[str] = field(default_factory=list)
    """The hosts that are cut off from that network."""
    messages: list[str] = field(default_factory=list)


def probe_own_links(folder: Path, n_nodes: int) -> None:
    """Test this node's links, and store the results in `folder`. Collective, one rank per node."""
    position = detect_launcher_from_env().rank
    with link_probe.serve_link_tests() as node:
        # The job script knows a node by the scheduler's name for it.
        node.host = os.environ.get("SLURMD_NODENAME", node.host)
        node.named = find_named_interfaces(node.interfaces, find_likely_mca_param_files())
        _write_node(_path(folder, position, "address"), node)
        successors = link_probe.list_ring_peers(position, n_nodes)
        node.links = link_probe.probe_links(node, _await_nodes(folder, successors, "address"))
        _write_node(_path(folder, position, "result"), node)
        # Keep answering until the nodes that connect to this one are done.
        _await_nodes(folder, link_probe.list_ring_peers(position, n_nodes, -1), "result")


def read_probed_nodes(folder: Path, n_nodes: int) -> list[ProbedNode]:
    """Return the results of all nodes in the order of the ring, or none if any is missing."""
    nodes = _await_nodes(folder, range(n_nodes), "result", timeout_s=0)
    return list(nodes.values()) if len(nodes) == n_nodes else []


def choose_network(
    nodes: Sequence[ProbedNode], *, n_needed: int, has_failed: bool, cannot_connect: bool = False
) -> NetworkChoice:
    """Choose the fastest network that works, and the nodes to do without. Pure.

    Args:
        nodes: The results of the probe.
        n_needed: The number of nodes that train. The others are spares, which may be left out.
        has_failed: True after a failed attempt. A node that is cut off from the network of that
            attempt is then left out in any case.
        cannot_connect: True if that attempt has failed in MPI's first messages.
    """
    networks = find_networks(nodes)
    everyone = set(range(len(nodes)))
    at_fault = _find_nodes_at_fault(networks, len(nodes)) if has_failed else set()
    # Each candidate is a set of nodes to leave out, and the fastest networks among the others.
    options = [at_fault] if at_fault else [set(), *(set(each.broken) for each in networks)]
    options = [out for out in options if out == at_fault or len(nodes) - len(out) >= n_needed]
    candidates = [(out, choose_networks(networks, everyone - out)) for out in options]
    left_out, chosen = max(candidates, key=lambda pair: pair[1][0].mbit_s if pair[1] else 0)
    # MPI's ports may be open where the probe's are not, until an attempt has shown otherwise.
    if chosen and not cannot_connect and any(n.may_be_faster_than(chosen[0]) for n in networks):
        left_out, chosen = at_fault, []

    messages = []
    for each in networks:
        if each.broken:
            messages.append(f"{each.name} does not connect {format_hosts(nodes, each.broken)}")
        elif any(link.outcome == "mtu" for _, link in each.links):
            messages.append(f"{each.name} loses large messages, so an MTU on it is wrong")
    for each in chosen:
        for node, mbit_s in each.find_slow_nodes().items():
            messages.append(f"{nodes[node].host} has only {format_speed(mbit_s)} on {each.name}")
    if chosen:
        speeds = [f"{each.name} {format_speed(each.mbit_s)}" for each in networks if each.mbit_s]
        messages.append(f"measured between the nodes: {', '.join(speeds)}")
    elif not left_out:
        messages.append(
            "the probe cannot tell which network is best, perhaps because of a firewall, so MPI "
            f"chooses. {NETWORK_ENV} selects one"
        )
    network = ",".join(each.format_selection() for each in chosen)
    return NetworkChoice(network, [nodes[node].host for node in sorted(left_out)], messages)


def _find_nodes_at_fault(networks: Sequence[Network], n_nodes: int) -> set[int]:
    """Return the nodes that are cut off from a network in use, unless most nodes are."""
    at_fault = set()
    for network in networks:
        # A node that lacks the interface has trained without it.
        broken = network.interfaces.keys() & network.broken
        if network.is_named and len(broken) <= n_nodes / 2:
            at_fault |= broken
    return at_fault


def _path(folder: Path, position: int, kind: str) -> Path:
    return folder / str(position // _NODES_PER_FOLDER) / f"{position}.{kind}"


def _write_node(path: Path, node: ProbedNode) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(path, json.dumps(asdict(node)).encode(), PRIVATE_MODE)  # it holds the token


def _await_nodes(
    folder: Path, positions: Sequence[int], kind: str, timeout_s: float = _WAIT_S
) -> dict[int, ProbedNode]:
    """Return those of the nodes that have written their file of this kind within the timeout."""
    began_s = time.monotonic()
    nodes = {}
    for position in positions:
        path = _path(folder, position, kind)
        # Network file systems cache failed lookups. So the folder is created rather than looked
        # for, and the file is opened only once it is listed.
        path.parent.mkdir(parents=True, exist_ok=True)
        while path.name not in os.listdir(path.parent):
            waited_s = time.monotonic() - began_s
            if waited_s >= timeout_s:
                break
            time.sleep(max(0.02, waited_s / 10))
        with suppress(FileNotFoundError):
            nodes[position] = ProbedNode.from_json(json.loads(path.read_bytes()))
    return nodes
