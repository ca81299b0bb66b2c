"""Lets a listening rank tell the other ranks of its job from unrelated TCP clients.

A rank greets with the job's secret token, the length of its identity, and the identity as JSON.
"""

from __future__ import annotations

import json
import secrets
import socket
import time
from contextlib import suppress
from typing import Any

from hpctrain.host.interfaces import list_interfaces

_TOKEN_BYTES = 16
_LENGTH_BYTES = 4
_MIN_WAIT_S = 0.001


def listen(port: int = 0, *, backlog: int) -> socket.socket:
    """Return a server socket for all IPv4 addresses of this node, or for IPv6 if it has none.

    IPv4 comes first, because many scripts put MASTER_ADDR into a URL without brackets.
    """
    if any(":" in interface.address for interface in list_interfaces()):
        # The ranks of this node still connect through IPv4's loopback.
        return socket.create_server(
            ("", port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True
        )
    return socket.create_server(("", port), backlog=backlog)


def get_own_address(peer: socket.socket) -> str:
    """Return this node's address in a connection, without IPv6's prefix for an IPv4 address."""
    return str(peer.getsockname()[0]).removeprefix("::ffff:")


def make_token() -> str:
    """Return a new secret of 128 bits."""
    return secrets.token_hex(_TOKEN_BYTES)


def send_greeting(peer: socket.socket, token: str, identity: object = None) -> None:
    """Identify this rank on a connection that it has just opened."""
    body = json.dumps(identity).encode()
    peer.sendall(token.encode() + len(body).to_bytes(_LENGTH_BYTES, "big") + body)


def accept_peer(
    server: socket.socket, token: str, timeout_s: float
) -> tuple[socket.socket, Any] | None:
    """Accept one connection, and return it as a blocking socket with the peer's identity.

    A client that does not greet with the token within `timeout_s` is disconnected, and the result
    is None. Whatever a peer sends after its greeting stays unread.

    Raises:
        OSError: No connection was accepted, for example within the server's own timeout.
    """
    peer, _ = server.accept()
    deadline_s = time.monotonic() + timeout_s
    expected = token.encode()
    with suppress(OSError, ValueError):
        if secrets.compare_digest(_read_exactly(peer, len(expected), deadline_s), expected):
            length = int.from_bytes(_read_exactly(peer, _LENGTH_BYTES, deadline_s), "big")
            identity = json.loads(_read_exactly(peer, length, deadline_s))
            peer.setblocking(True)
            return peer, identity
    peer.close()
    return None


def _read_exactly(peer: socket.socket, size_bytes: int, deadline_s: float) -> bytes:
    data = b""
    while len(data) < size_bytes:
        peer.settimeout(max(deadline_s - time.monotonic(), _MIN_WAIT_S))
        part = peer.recv(size_bytes - len(data))
        if not part:
            raise ConnectionError("the peer disconnected during its greeting")
        data += part
    return data
