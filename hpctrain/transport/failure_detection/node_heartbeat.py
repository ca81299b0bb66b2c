"""Detect within half a minute that a node has lost its power, network or operating system.

Nothing else would notice for long: the other ranks wait in a collective, and SLURM gives an
unresponsive node 5 minutes (SlurmdTimeout). The first rank of each node therefore keeps an idle TCP
connection to rank 0. The kernels exchange keepalive probes on it, so a busy or stopped process is
not taken for a lost node. Nor is a process that exits: it closes its connection, and the launcher
notices the exit itself.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import selectors
import socket
import threading
import time
from collections.abc import Callable, Sequence

from hpctrain.errors import UsageError
from hpctrain.host.interfaces import list_interfaces
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.rendezvous_address import find_rank0_address
from hpctrain.transport.tcp_handshake import (
    accept_peer,
    get_own_address,
    listen,
    make_token,
    send_greeting,
)
from hpctrain.units import parse_duration_s

NODE_TIMEOUT_ENV = "HPCTRAIN_NODE_TIMEOUT"
"""Environment variable for the time without a keepalive reply after which a node is lost."""
_NODE_TIMEOUT_S = 20
_MIN_TIMEOUT_S = 4
_MAX_TIMEOUT_S = 86_400
_KEEPALIVE_INTERVALS = 4
_CONNECT_TIMEOUT_S = 5.0
_HANDSHAKE_TIMEOUT_S = 1.0
"""Time within which a new connection must send its token and rank."""
_HOST_DOWN_ERRNOS = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
"""Errors for a host that does not respond; a connection reset comes from a live host."""
_ACK = b"+"
_TCPI_PROBES = 3
"""The byte of Linux's struct tcp_info that counts the unanswered keepalive probes."""


def read_node_timeout_s() -> int:
    """Return the seconds after which a silent node counts as lost. Local.

    Raises:
        UsageError: HPCTRAIN_NODE_TIMEOUT is not a duration in the allowed range.
    """
    value = os.environ.get(NODE_TIMEOUT_ENV) or _NODE_TIMEOUT_S
    with contextlib.suppress(ValueError):
        timeout_s = parse_duration_s(value)
        if _MIN_TIMEOUT_S <= timeout_s <= _MAX_TIMEOUT_S:
            return round(timeout_s)
    raise UsageError(f"{NODE_TIMEOUT_ENV}={value}: give a duration from 4 s to 24h, such as 2m")


class NodeFailureDetector:
    """Detects crashed or unreachable nodes by TCP keepalive connections to rank 0.

    Creating one is collective.

    Args:
        comm: All ranks.
        on_loss: Called once, from a thread, with a message that names the lost node. It is called
            on rank 0, or on the other nodes if rank 0's node is lost.
        host: The address of rank 0; None probes for one (see `rendezvous_address.py`).
    """

    def __init__(
        self, comm: Communicator, on_loss: Callable[[str], object], *, host: str | None = None
    ) -> None:
        self.note = ""
        """Reason why a lost node would be detected late, or "" if all nodes are monitored."""
        self.lost_hosts: list[str] = []
        """The hosts that have stopped responding."""
        self._on_loss = on_loss
        self._keepalive_s = math.ceil(read_node_timeout_s() / _KEEPALIVE_INTERVALS)
        self._peers: dict[socket.socket, str] = {}
        self._closed = False
        self.n_nodes = nodes = comm.topology.n_nodes
        hosts = comm.topology.hosts
        self._own_host = hosts[comm.rank]
        self._own_addresses: set[str] = set()
        if nodes == 1:
            return
        leaders = [comm.topology.ranks_on_node(node)[0] for node in range(1, nodes)]
        if host:
            address = host
            unreachable = ""
        else:
            address, unreachable = find_rank0_address(comm)
        server = listen(backlog=nodes) if comm.rank == 0 else None
        endpoint = (server.getsockname()[1], make_token()) if server else None
        port, token = comm.broadcast_json(endpoint)
        problem = "" if address else unreachable
        if comm.rank in leaders and address:
            try:
                peer = socket.create_connection((address, port), timeout=_CONNECT_TIMEOUT_S)
                send_greeting(peer, token, comm.rank)
                self._enable_keepalive_and_track(peer, hosts[0])
            except OSError as error:
                problem = f"{hosts[comm.rank]} cannot reach {address}:{port} ({error})"
        # After this all-gather, every connection is either waiting to be accepted or has failed.
        problems = comm.allgather_json(problem)
        if server:
            with server:
                count = len([rank for rank in leaders if not problems[rank]])
                self._accept_node_connections(server, token, count, hosts)
        self.note = next(filter(None, problems), self.note)
        if self._peers:
            threading.Thread(target=self._monitor_peers, name="node watch", daemon=True).start()

    def close(self) -> None:
        """Close the TCP keepalive connections and stop reporting failed nodes, at exit. Local."""
        self._closed = True
        for peer in list(self._peers):
            with contextlib.suppress(OSError):  # the peer has already disconnected
                peer.shutdown(socket.SHUT_RDWR)

    def _accept_node_connections(
        self, server: socket.socket, token: str, count: int, hosts: Sequence[str]
    ) -> None:
        """On rank 0, accept the TCP keepalive connections of `count` other nodes.

        Clients that do not send the job's secret token are dropped.
        """
        deadline_s = time.monotonic() + 2 * _CONNECT_TIMEOUT_S  # unrelated clients may connect too
        while len(self._peers) < count:
            server.settimeout(max(deadline_s - time.monotonic(), 0.001))
            try:
                accepted = accept_peer(server, token, _HANDSHAKE_TIMEOUT_S)
            except OSError as error:
                self.note = f"{count - len(self._peers)} nodes are not watched ({error})"
                return
            if accepted:
                peer, rank = accepted
                with contextlib.suppress(OSError):  # the monitor drops a closed connection
                    peer.sendall(_ACK)
                self._enable_keepalive_and_track(peer, hosts[rank])

    def _enable_keepalive_and_track(self, peer: socket.socket, host: str) -> None:
        """Enable TCP keepalive on a connection, and add it to the monitored ones."""
        peer.settimeout(None)
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, self._keepalive_s)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, self._keepalive_s)
        # The first interval is the idle time, and each further one is an unanswered probe.
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPALIVE_INTERVALS - 1)
        self._peers[peer] = host
        self._own_addresses.add(get_own_address(peer))

    def _monitor_peers(self) -> None:
        """Watch the TCP connections to other nodes for failures, until all are closed or lost.

        Runs in a background thread.
        """
        with selectors.DefaultSelector() as selector:
            for peer in self._peers:
                selector.register(peer, selectors.EVENT_READ)
            while selector.get_map():
                ready = {key.fileobj for key, _ in selector.select()}
                for peer in [sock for sock in self._peers if sock in ready]:
                    if not self._is_peer_alive(peer):
                        selector.unregister(peer)
                        peer.close()

    def _is_peer_alive(self, peer: socket.socket) -> bool:
        """Read from the TCP connection to another node, and return whether it is still open.

        If the node has stopped responding, the `on_loss` callback is called.
        """
        try:
            return peer.recv(1) == _ACK
        except OSError as error:
            if error.errno in _HOST_DOWN_ERRNOS and not self._closed:
                self._closed = True
                if self._is_cut_off():
                    self.lost_hosts.append(self._own_host)
                    self._on_loss(f"{self._own_host} is cut off from the other nodes")
                else:
                    host = self._peers[peer]
                    self.lost_hosts.append(host)
                    self._on_loss(f"{host} does not answer any more ({error.strerror})")
            return False

    def _is_cut_off(self) -> bool:
        """Return True if this node has lost its own link, or most of several peers are silent."""
        used = [each for each in list_interfaces() if each.address in self._own_addresses]
        if any(not interface.has_link for interface in used):
            return True
        # The peers' probes are at most one interval apart, so those that fell silent together with
        # the first one have missed at least two by now.
        n_silent = 0
        for peer in self._peers:
            if peer.fileno() >= 0:  # a peer that has exited is closed
                info = peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCPI_PROBES + 1)
                n_silent += info[_TCPI_PROBES] >= 2
        return n_silent > self.n_nodes / 2
