"""Notices within half a minute that a node is gone: its power, its network, its system.

Nobody else does for long: the other ranks wait in a sum, and SLURM gives a silent node 5 minutes
(SlurmdTimeout). The first rank of each node therefore keeps a connection to rank 0 on which nothing
is sent. The kernels ask each other whether they are there, so a busy or stopped process is no lost
node. A process that ends closes its connection: that is no loss, and launchers see it themselves.
"""

from __future__ import annotations

import contextlib
import errno
import secrets
import selectors
import socket
import threading
import time
from collections.abc import Callable, Sequence

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.rendezvous_address import reachable

SILENT_S = 20
"""After so long without an answer a node is lost."""
_ASK_EVERY_S = 5
_CONNECT_S = 5.0
_SAYS_SO_WITHIN_S = 1.0
"""Who connects says at once who it is."""
_GONE = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
"""What the kernel says of a host that does not answer; one that does may reset a connection."""
_WELCOME = b"+"


class NodeWatch:
    """Watches over the nodes of `comm`. Collective to make; `close` is local.

    Args:
        comm: All ranks.
        lost: Called once, from a thread, with a sentence that names the node; on rank 0, or on the
            others where rank 0's node is lost.
        host: Under which rank 0 listens; None: what each node reaches, see `address.py`.
    """

    def __init__(
        self, comm: Communicator, lost: Callable[[str], object], *, host: str | None = None
    ) -> None:
        self.note = ""
        """Why a lost node will be noticed late; "" where it will not."""
        self._lost = lost
        self._peers: dict[socket.socket, str] = {}
        self._closed = False
        hosts, nodes = comm.topology.hosts, comm.topology.n_nodes
        if nodes == 1:
            return
        firsts = [comm.topology.ranks_on(node)[0] for node in range(1, nodes)]
        address, unreached = (host, "") if host else reachable(comm)
        server = socket.create_server(("", 0), backlog=nodes) if comm.rank == 0 else None
        place = (server.getsockname()[1], secrets.token_hex(16)) if server else None
        port, token = comm.broadcast_json(place)
        problem = "" if address else unreached
        if comm.rank in firsts and address:
            try:
                peer = socket.create_connection((address, port), timeout=_CONNECT_S)
                peer.sendall(f"{token} {comm.rank:8}".encode())
                self._add(peer, hosts[0])
            except OSError as error:
                problem = f"{hosts[comm.rank]} cannot reach {address}:{port} ({error})"
        # From here on each connection waits to be accepted, or will never come.
        problems = comm.allgather_json(problem)
        if server:
            with server:
                self._accept(server, token, sum(not problems[rank] for rank in firsts), hosts)
        self.note = next(filter(None, problems), self.note)
        if self._peers:
            threading.Thread(target=self._watch, name="node watch", daemon=True).start()

    def close(self) -> None:
        """This process leaves: what happens to the others does not matter any more."""
        self._closed = True
        for peer in list(self._peers):
            with contextlib.suppress(OSError):  # it has left before
                peer.shutdown(socket.SHUT_RDWR)

    def _accept(self, server: socket.socket, token: str, count: int, hosts: Sequence[str]) -> None:
        until_s = time.monotonic() + 2 * _CONNECT_S  # strangers may connect, too
        while len(self._peers) < count:
            server.settimeout(max(until_s - time.monotonic(), 0.001))
            try:
                peer, _ = server.accept()
            except OSError as error:
                self.note = f"{count - len(self._peers)} nodes are not watched ({error})"
                return
            try:
                peer.settimeout(_SAYS_SO_WITHIN_S)
                said = peer.recv(len(token) + 9, socket.MSG_WAITALL).decode()
                if said[: len(token)] != token:
                    raise ValueError("a stranger")
                peer.sendall(_WELCOME)
            except (OSError, ValueError):
                peer.close()
            else:
                self._add(peer, hosts[int(said[len(token) :])])

    def _add(self, peer: socket.socket, host: str) -> None:
        peer.settimeout(None)
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (
            ("TCP_KEEPIDLE", _ASK_EVERY_S),
            ("TCP_KEEPINTVL", _ASK_EVERY_S),
            ("TCP_KEEPCNT", SILENT_S // _ASK_EVERY_S - 1),
        ):
            peer.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        self._peers[peer] = host

    def _watch(self) -> None:
        """Until a node is lost, or all have left."""
        with selectors.DefaultSelector() as selector:
            for peer in self._peers:
                selector.register(peer, selectors.EVENT_READ)
            while selector.get_map():
                ready = {key.fileobj for key, _ in selector.select()}
                for peer in [one for one in self._peers if one in ready]:
                    if not self._hear(peer):
                        selector.unregister(peer)
                        peer.close()

    def _hear(self, peer: socket.socket) -> bool:
        """Whether the other side is still there."""
        try:
            return peer.recv(1) == _WELCOME
        except OSError as error:
            if error.errno in _GONE and not self._closed:
                self._closed = True
                self._lost(f"{self._peers[peer]} does not answer any more ({error.strerror})")
            return False
