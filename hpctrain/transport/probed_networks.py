"""Concludes from the tests of `link_probe.py` which networks work, and which nodes are at fault.

A firewall may block the probe's port and leave MPI's open. So a node that merely does not answer
is never at fault: it must have lost its carrier, or be absent from one network while it works on
another.
All functions are pure.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median, median_low

from hpctrain.host.interfaces import Interface
from hpctrain.transport.link_probe import Link, ProbedNode

_EQUAL_SHARE = 0.7
"""A network with this share of the best one's speed counts as equally fast."""
_SLOW_SHARE = 0.4
"""A node with less than this share of the network's usual speed has a slow link."""


@dataclass(frozen=True)
class Network:
    """One network, and how its links have fared. Nodes are given by their position in the ring."""

    name: str
    """The name of its interface on the first node that has one."""
    interfaces: dict[int, Interface]
    links: list[tuple[int, Link]]
    """Each tested link with the node that has connected, except the links to `firewalled` nodes."""
    connected: set[int]
    """The nodes that have a working link."""
    broken: list[int]
    """The nodes that are evidently cut off from this network, which works for most others."""
    is_named: bool
    """True if a library has been told to use it."""

    @property
    def mbit_s(self) -> float:
        """The median of the measured speeds, or 0 if no link works."""
        return median([link.mbit_s for _, link in self.links if link.mbit_s] or [0.0])

    @property
    def reported_mbit_s(self) -> int:
        """The speed that most of the drivers report, or 0 if they report none."""
        return median_low(interface.mbit_s for interface in self.interfaces.values())

    @property
    def is_virtual(self) -> bool:
        """True if no node has an adapter on this network, as with a VPN."""
        return all(interface.is_virtual for interface in self.interfaces.values())

    def connects(self, nodes: set[int]) -> bool:
        """Return True if each of these nodes is connected, and no link among them has failed."""
        among = [link for node, link in self.links if node in nodes and link.peer in nodes]
        return nodes <= self.connected and all(link.outcome == "ok" for link in among)

    def may_be_faster_than(self, other: Network) -> bool:
        """Return True if only blocked ports speak against this network, and it seems faster."""
        if {link.outcome for _, link in self.links} - {"ok"} != {"blocked"} or self.broken:
            return False
        if self.mbit_s:
            return other.mbit_s < _EQUAL_SHARE * self.mbit_s
        return self.reported_mbit_s > other.reported_mbit_s

    def find_slow_nodes(self) -> dict[int, float]:
        """Return the speed of each node whose link is much slower than the others'."""
        speeds: dict[int, float] = defaultdict(float)
        for node, link in self.links:
            # The neighbors of a slow node are still fast in their other direction.
            if link.mbit_s:
                speeds[node] = max(speeds[node], link.mbit_s)
                speeds[link.peer] = max(speeds[link.peer], link.mbit_s)
        # Among three nodes or fewer, a slow one slows most links, so its driver has to tell.
        usual = median(speeds.values() or [0])
        reported = max(interface.mbit_s for interface in self.interfaces.values())
        slow = {}
        for node, speed in sorted(speeds.items()):
            reports_less = 0 < self.interfaces[node].mbit_s < _SLOW_SHARE * reported
            if speed < _SLOW_SHARE * (reported if reports_less else usual):
                slow[node] = speed
        return slow

    def format_selection(self) -> str:
        """Return the value of HPCTRAIN_NETWORK that selects this network on all of its nodes."""
        if all(interface.name == self.name for interface in self.interfaces.values()):
            return self.name
        return ",".join(dict.fromkeys(each.subnet for each in self.interfaces.values()))


def find_firewalled_nodes(nodes: Sequence[ProbedNode]) -> list[int]:
    """Return the nodes that have accepted no connection on any network."""
    links = [link for node in nodes for link in node.links]
    accepting = {link.peer for link in links if link.outcome in ("ok", "mtu")}
    return [position for position in range(len(nodes)) if position not in accepting]


def find_networks(nodes: Sequence[ProbedNode]) -> list[Network]:
    """Group the nodes' interfaces into networks, and return those that two nodes or more have."""
    firewalled = set(find_firewalled_nodes(nodes))
    grouped: set[tuple[int, str]] = set()
    networks = []
    for position, node in enumerate(nodes):
        for first in node.interfaces:
            if (position, first.name) in grouped:
                continue
            counterparts = {n: each.find_counterpart(first) for n, each in enumerate(nodes)}
            members = {n: interface for n, interface in counterparts.items() if interface}
            grouped |= {(n, interface.name) for n, interface in members.items()}
            if len(members) > 1:
                networks.append(_make_network(first.name, members, nodes, firewalled))
    return networks


def choose_networks(networks: Sequence[Network], nodes: set[int]) -> list[Network]:
    """Return the fastest network that connects these nodes, and any that is as fast."""
    working = [network for network in networks if network.connects(nodes)]
    best_mbit_s = max((network.mbit_s for network in working), default=0)
    fastest = [network for network in working if network.mbit_s >= _EQUAL_SHARE * best_mbit_s]
    # A tunnel adds no bandwidth to the network that carries it, and Open MPI would load both.
    fastest = [network for network in fastest if not network.is_virtual] or fastest
    # One TCP stream cannot tell 25 Gbit/s from 200 Gbit/s, but the drivers can.
    reported = [network.reported_mbit_s for network in fastest]
    if all(reported):
        return [network for network in fastest if network.reported_mbit_s == max(reported)]
    # Most libraries use only the first.
    return sorted(fastest, key=lambda network: network.mbit_s, reverse=True)


def _make_network(
    name: str, members: dict[int, Interface], nodes: Sequence[ProbedNode], firewalled: set[int]
) -> Network:
    links = [
        (position, link)
        for position, interface in members.items()
        for link in nodes[position].links
        if link.interface == interface.name and link.peer not in firewalled
    ]
    connected = {end for n, link in links if link.outcome == "ok" for end in (n, link.peer)}
    absent = {end for n, link in links if link.outcome != "blocked" for end in (n, link.peer)}
    absent -= connected
    works_for_most = len(connected) > len(nodes) / 2
    broken = []
    for position in range(len(nodes)):
        has_no_link = position in members and not members[position].has_link
        # A node that has accepted a connection elsewhere has no firewall for the probe's port.
        is_absent = position in absent or position not in members
        is_cut_off = works_for_most and is_absent and position not in firewalled
        if has_no_link or is_cut_off:
            broken.append(position)
    is_named = any(interface.name in nodes[n].named for n, interface in members.items())
    return Network(name, members, links, connected, broken, is_named)
