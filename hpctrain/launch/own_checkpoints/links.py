"""Connects the ranks' parent processes to rank 0, so that only rank 0 polls the file system."""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection

from hpctrain.errors import RendezvousTimeoutError
from hpctrain.host.launcher_env import RUN_ID
from hpctrain.transport.tcp_handshake import accept_peer, listen, send_greeting

_TIMEOUT_S = 120.0
_HANDSHAKE_TIMEOUT_S = 10.0


def connect_ranks(env: Mapping[str, str]) -> list[Connection]:
    """Return rank 0's links to all other ranks, or another rank's link to rank 0. Collective.

    `env` has torchrun's variables. MASTER_PORT is free again before any program starts.
    """
    port = int(env["MASTER_PORT"])
    size = int(env["WORLD_SIZE"])
    token = env[RUN_ID]
    deadline_s = time.monotonic() + _TIMEOUT_S
    if env["RANK"] == "0":
        peers: list[socket.socket] = []
        with listen(port, backlog=size) as server:
            server.settimeout(1)
            while len(peers) < size - 1 and time.monotonic() < deadline_s:
                with suppress(TimeoutError, ConnectionError):
                    if accepted := accept_peer(server, token, _HANDSHAKE_TIMEOUT_S):
                        peer, _ = accepted
                        peers.append(peer)
        if len(peers) == size - 1:
            return [Connection(peer.detach()) for peer in peers]
    # Rank 0 gets here only after the deadline, and so goes straight to the error.
    while time.monotonic() < deadline_s:
        with suppress(OSError):  # rank 0 does not listen yet
            peer = socket.create_connection((env["MASTER_ADDR"], port))
            send_greeting(peer, token)
            return [Connection(peer.detach())]
        time.sleep(0.2)
    raise RendezvousTimeoutError("--checkpoints: a rank was lost before the program had started")
