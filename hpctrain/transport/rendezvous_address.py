"""The address under which each node reaches rank 0, tried before anything depends on it.

A host's own name may lead to a network that the others are not on, or to nowhere. So rank 0 tells
its name and the addresses of all its interfaces, and every node takes the first that answers.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
from contextlib import closing, nullcontext, suppress

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.openmpi_tuning import inner_bridges

HOST = "HPCTRAIN_HOST"
"""Names rank 0's node, or its interface, for the others; a site's profile can set it."""
LOCAL = "127.0.0.1"
_TRY_S = 2.0
_ADDRESS_OF = 0x8915
"""SIOCGIFADDR of Linux: asks for the address of a network interface."""


def reachable(comm: Communicator) -> tuple[str, str]:
    """Collective. How this node reaches rank 0's.

    Returns:
        (address, problem): the address is "" where none answers; the problem is that of the first
        such node, equal on all ranks, or "".
    """
    topology = comm.topology
    if topology.n_nodes == 1:
        return LOCAL, ""
    server = socket.create_server(("", 0), backlog=topology.n_nodes) if comm.rank == 0 else None
    with closing(server) if server else nullcontext():
        place = (own_addresses(), server.getsockname()[1]) if server else None
        addresses, port = comm.broadcast_json(place)
        first = topology.ranks_on(topology.node_of[comm.rank])[0]
        found = LOCAL if first == 0 else ""
        if comm.rank == first != 0:
            found = next((address for address in addresses if _answers(address, port)), "")
        told = comm.allgather_json(found)
    firsts = [topology.ranks_on(node)[0] for node in range(topology.n_nodes)]
    lost = [topology.hosts[rank] for rank in firsts if not told[rank]]
    problem = f"{lost[0]} cannot reach {' or '.join(addresses)} by TCP" if lost else ""
    return told[first], problem


def own_addresses(name: str | None = None) -> list[str]:
    """Of this node, its name first; one alone where the user or the site names it. Local.

    Args:
        name: What this node is called; None: its host name.
    """
    interfaces = _interfaces()
    if given := os.environ.get(HOST):
        return [interfaces.get(given, given)]
    without = {"lo", *inner_bridges()}
    return [
        name or socket.gethostname(),
        *(at for interface, at in interfaces.items() if interface not in without),
    ]


def _interfaces() -> dict[str, str]:
    """Name -> IPv4 address."""
    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # it has no address
                answer = fcntl.ioctl(asked, _ADDRESS_OF, struct.pack("256s", name.encode()))
                found[name] = socket.inet_ntoa(answer[20:24])
    return found


def _answers(address: str, port: int) -> bool:
    """Whether somebody listens there, and not on this node, which may have such an address too."""
    try:
        with socket.create_connection((address, port), timeout=_TRY_S) as peer:
            return bool(peer.getsockname()[0] != peer.getpeername()[0])
    except OSError:
        return False
