"""Find an address under which each node can reach rank 0 over TCP.

A host name may resolve to a network that the other nodes are not on, or not at all. So rank 0
broadcasts its name and the addresses of all its interfaces, and every node uses the first one that
accepts a connection.
"""

from __future__ import annotations

import os
import socket
from contextlib import closing, nullcontext
from typing import TYPE_CHECKING

from hpctrain.host.interfaces import list_interfaces
from hpctrain.host.launcher_env import is_single_node
from hpctrain.transport.network_choice import HOST_ENV, select_interfaces
from hpctrain.transport.tcp_handshake import listen

if TYPE_CHECKING:  # the import loads NumPy, which `hpctrain run` does not need
    from hpctrain.transport.communicator import Communicator

LOCALHOST = "127.0.0.1"
_CONNECT_TIMEOUT_S = 2.0


def find_rank0_address(comm: Communicator) -> tuple[str, str]:
    """Find an address under which this node can connect to rank 0's node. Collective.

    Returns:
        (address, problem). The address is "" if none works. The problem describes the first node
        without an address, or is ""; it is identical on all ranks.
    """
    topology = comm.topology
    are_nodes_simulated = len(set(topology.hosts)) == 1 and is_single_node()
    if topology.n_nodes == 1 or are_nodes_simulated:
        return LOCALHOST, ""
    server = listen(backlog=topology.n_nodes) if comm.rank == 0 else None
    with closing(server) if server else nullcontext():
        endpoint = (own_hostname_and_ips(), server.getsockname()[1]) if server else None
        addresses, port = comm.broadcast_json(endpoint)
        leader = topology.ranks_on_node(topology.node_of[comm.rank])[0]
        # The first rank of each node tests the addresses. Rank 0's own node needs no test.
        working = LOCALHOST if leader == 0 else ""
        if comm.rank == leader and leader != 0:
            working = next((address for address in addresses if _can_connect(address, port)), "")
        by_rank = comm.allgather_json(working)
    leaders = [ranks[0] for ranks in topology.ranks_by_node]
    failed = [topology.hosts[rank] for rank in leaders if not by_rank[rank]]
    problem = f"{failed[0]} cannot reach {' or '.join(addresses)} by TCP" if failed else ""
    return by_rank[leader], problem


def own_hostname_and_ips(name: str | None = None) -> list[str]:
    """Return this node's host name and addresses, or only the one in HPCTRAIN_HOST. Local.

    The addresses in HPCTRAIN_NETWORK come first.

    Args:
        name: The name of this node, if it is not its host name.
    """
    interfaces = list_interfaces()
    addresses = {interface.name: interface.address for interface in interfaces}
    if configured := os.environ.get(HOST_ENV):
        return [addresses.get(configured, LOCALHOST if configured == "lo" else configured)]
    selected = [] if is_single_node() else select_interfaces(interfaces)
    preferred = [interface.address for interface in selected]
    return list(dict.fromkeys([*preferred, name or socket.gethostname(), *addresses.values()]))


def _can_connect(address: str, port: int) -> bool:
    """Return whether a remote host accepts a TCP connection at this address and port.

    A connection to this node itself does not count, since it may have the same address.
    """
    try:
        with socket.create_connection((address, port), timeout=_CONNECT_TIMEOUT_S) as peer:
            own_ip = peer.getsockname()[0]
            peer_ip = peer.getpeername()[0]
            return bool(own_ip != peer_ip)
    except OSError:
        return False
