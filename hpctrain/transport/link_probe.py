"""Tests and times the TCP links between nodes, on every network that they share. Loads no MPI.

The nodes form a ring, and each one connects to its two successors, at the addresses that these have
reported. A faulty node thus fails with four peers, whereas its neighbors still reach others.
"""

from __future__ import annotations

import errno
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Literal

from hpctrain.host.interfaces import Interface, find_interface_toward, list_interfaces
from hpctrain.transport.tcp_handshake import accept_peer, listen, make_token, send_greeting

_TIMEOUT_S = 4.0
_MIN_BYTES = 1 << 16
_MAX_BYTES = 1 << 24
_ROUND_S = 0.02
"""Messages grow until one takes this long, so that the latency does not count."""
_TIMING_S = 0.2
_MIN_ROUNDS = 3


@dataclass(frozen=True)
class Link:
    """The result of a connection from one of a node's interfaces to another node."""

    interface: str
    peer: int
    """The other node's position in the ring."""
    outcome: Literal["ok", "unreachable", "blocked", "mtu"]
    """An "unreachable" peer has no route or is absent, whereas a "blocked" one may have a firewall.
    With "mtu", small messages have arrived and large ones have not.
    """
    mbit_s: float = 0.0
    """The measured speed, or 0 if this link was not timed."""


@dataclass
class ProbedNode:
    """What a node tells its peers, and the results of its own connections."""

    host: str
    interfaces: list[Interface]
    port: int = 0
    token: str = ""
    links: list[Link] = field(default_factory=list)
    named: list[str] = field(default_factory=list)
    """The interfaces that a library has been told to use."""

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> ProbedNode:
        """Build a node from the result of `dataclasses.asdict`."""
        interfaces = [Interface(**interface) for interface in fields["interfaces"]]
        links = [Link(**link) for link in fields["links"]]
        return cls(**{**fields, "interfaces": interfaces, "links": links})

    def find_counterpart(self, other: Interface) -> Interface | None:
        """Return this node's interface in the subnet of another node's, or else of its name."""
        in_subnet = [each for each in self.interfaces if each.subnet == other.subnet]
        namesakes = [each for each in in_subnet or self.interfaces if each.name == other.name]
        return next(iter(namesakes or in_subnet), None)


def list_ring_peers(position: int, n_nodes: int, direction: int = 1) -> list[int]:
    """Return the nodes to which a node connects, or with -1 those that connect to it. Pure."""
    return [(position + direction * step) % n_nodes for step in (1, 2) if step < n_nodes]


@contextmanager
def serve_link_tests() -> Iterator[ProbedNode]:
    """Answer the other nodes' tests during the block, and yield what they need to know. Local."""
    with listen(backlog=64) as server:
        node = ProbedNode(socket.gethostname(), list_interfaces())
        node.port = server.getsockname()[1]
        node.token = make_token()
        threading.Thread(target=_accept_tests, args=(server, node.token), daemon=True).start()
        try:
            yield node
        finally:
            server.shutdown(socket.SHUT_RDWR)  # this ends the thread


def probe_links(node: ProbedNode, peers: Mapping[int, ProbedNode]) -> list[Link]:
    """Test every network to each of the peers, and time those to the first one. Local."""
    timed_peer = next(iter(peers), None)
    one_at_a_time = threading.Lock()

    def probe(own: Interface, position: int, target: Interface) -> Link:
        # The address may be this node's own, or be reached only through another network.
        is_shared = any(target.address == each.address for each in node.interfaces)
        route = find_interface_toward(target.address, node.interfaces)
        if is_shared or route is None or route.subnet != own.subnet:
            return Link(own.name, position, "unreachable")
        link = connect(own.name, position, target.address)
        # One lost packet or a busy moment must not decide a job's network.
        return connect(own.name, position, target.address) if link.outcome == "blocked" else link

    def connect(name: str, position: int, address: str) -> Link:
        peer = peers[position]
        failure: Literal["blocked", "mtu"] = "blocked"
        try:
            with socket.create_connection((address, peer.port), _TIMEOUT_S) as sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                send_greeting(sock, peer.token)
                _send_message(sock, 1)
                failure = "mtu"
                _send_message(sock, _MIN_BYTES)
                if position != timed_peer:
                    return Link(name, position, "ok")
                failure = "blocked"
                with one_at_a_time:
                    return Link(name, position, "ok", _measure_mbit_s(sock))
        except OSError as error:
            is_absent = error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)
            return Link(name, position, "unreachable" if is_absent else failure)

    pairs = [(own, position) for own in node.interfaces for position in peers]
    with ThreadPoolExecutor(max(len(pairs), 1)) as pool:
        futures = [
            pool.submit(probe, own, position, target)
            for own, position in pairs
            if (target := peers[position].find_counterpart(own))
        ]
    return [future.result() for future in futures]


def _measure_mbit_s(sock: socket.socket) -> float:
    """Return the highest speed of several messages, since other load only slows them."""
    speeds: list[float] = []
    n_bytes = 2 * _MIN_BYTES
    end_s = time.perf_counter() + _TIMING_S
    while len(speeds) < _MIN_ROUNDS or time.perf_counter() < end_s:
        began_s = time.perf_counter()
        _send_message(sock, n_bytes)
        took_s = time.perf_counter() - began_s
        speeds.append(8e-6 * n_bytes / took_s)
        if took_s < _ROUND_S:
            n_bytes = min(2 * n_bytes, _MAX_BYTES)
    return max(speeds[1:])  # an idle link may let a first burst pass faster


def _send_message(sock: socket.socket, n_bytes: int) -> None:
    """Send a message of this size, and wait until the peer has all of it."""
    sock.sendall(n_bytes.to_bytes(4, "big"))
    sock.sendall(bytes(n_bytes))
    if not sock.recv(1):
        raise ConnectionError("the peer has closed the connection")


def _accept_tests(server: socket.socket, token: str) -> None:
    with suppress(OSError):  # the server has been shut down
        while True:
            if accepted := accept_peer(server, token, _TIMEOUT_S):
                threading.Thread(target=_receive_messages, args=accepted[:1], daemon=True).start()


def _receive_messages(sock: socket.socket) -> None:
    buffer = bytearray(1 << 20)
    with sock, suppress(OSError):
        while left := int.from_bytes(sock.recv(4, socket.MSG_WAITALL), "big"):
            while left and (received := sock.recv_into(buffer, min(left, len(buffer)))):
                left -= received
            sock.sendall(b"+")


def format_hosts(nodes: Sequence[ProbedNode], positions: Sequence[int]) -> str:
    """Name the first few of these nodes."""
    more = f" and {len(positions) - 4} more" if len(positions) > 4 else ""
    return ", ".join(nodes[position].host for position in positions[:4]) + more
