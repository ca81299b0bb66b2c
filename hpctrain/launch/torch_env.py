"""Computes torchrun's environment variables (RANK, MASTER_ADDR, ...) under an MPI launcher.

The rendezvous does not use MPI, because a process can initialise MPI only once and the user's
script may need it. Rank 0 writes its address to a shared file. The other ranks connect over TCP,
which shows at once whether rank 0 is reachable, and identify themselves. When all have connected,
rank 0 sends each its variables.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from hpctrain.errors import BackendError, WriteError
from hpctrain.launch.container import gpu_flag
from hpctrain.runs.checkpoint.atomic_io import OWNER_ONLY, reason, write_durably
from hpctrain.runs.io_timeout import SAYS_AFTER_S
from hpctrain.runs.status import job_id
from hpctrain.transport import gpu_assignment
from hpctrain.transport.launcher_env import BY_HPCTRAIN, RUN_ID, Launch
from hpctrain.transport.rendezvous_address import LOCAL, own_addresses

log = logging.getLogger(__name__)

_START_S = 300.0
"""Timeout for all ranks to start."""
_REACH_S = 60.0
"""Timeout for reaching rank 0 at the address that it has published."""
_CONNECT_S = 5.0
_SAYS_SO_WITHIN_S = 1.0
"""Timeout for a new connection to identify itself, which a real rank does at once."""
_LOOK_S = 0.2
_TORCHRUN_DEFAULTS = {
    "ROLE_NAME": "default",
    # No agent restarts ranks: a job script starts all of them anew, like a new call of torchrun.
    "TORCHELASTIC_RESTART_COUNT": "0",
    "TORCHELASTIC_MAX_RESTARTS": "0",
    "TORCHELASTIC_USE_AGENT_STORE": "False",  # rank 0 serves the store
}


@dataclass(frozen=True)
class Rank:
    """The rank number, host and visible GPUs that a rank sends to rank 0 in the rendezvous."""

    number: int
    host: str
    gpus: Sequence[str] = ()
    """Unique identifiers of the GPUs that are visible to this rank."""


def variables(
    launch: Launch, folder: Path, command: Sequence[str] = (), *, host: str | None = None
) -> dict[str, str]:
    """Rendezvous with all ranks and return this rank's torchrun environment variables. Collective.

    These are RANK, WORLD_SIZE, LOCAL_RANK, MASTER_ADDR, MASTER_PORT and others. The port is on rank
    0's node, and stays reserved until the script listens on it.

    Args:
        launch: Rank and world size, as the MPI launcher reports them.
        folder: A folder that all nodes share, for the temporary rendezvous file.
        command: The command line, which tells two launches in one job apart if the launcher does
            not
            give them ids (MPICH's).
        host: Name of this node; None: its host name.

    Raises:
        BackendError: Ranks are missing, or cannot reach rank 0.
        WriteError: The folder cannot be written.
    """
    if launch.size is None:
        raise BackendError(
            f"--ddp: {launch.title} does not say how many ranks it has started; start them with "
            "srun, or with the mpirun or mpiexec of your MPI"
        )
    distributed = launch.size > 1
    gpus = gpu_assignment.identities() if distributed and gpu_flag() else ()
    local = Rank(launch.rank, host or socket.gethostname(), gpus)
    file = folder / _name_of(launch.start or " ".join([job_id() or "", *command]))
    if launch.rank > 0:
        return _ask(file, local)
    with ExitStack() as connections:
        peers = _arrivals(file, local, launch.size, connections) if distributed else {}
        return _answer(local, peers)


def places(ranks: Sequence[Rank]) -> list[dict[str, str]]:
    """Return each rank's RANK, LOCAL_RANK, WORLD_SIZE and related torchrun variables. Pure.

    LOCAL_RANK is the index of the rank's GPU among its visible GPUs, so it is 0 on all ranks of a
    node if each sees only one. A rank without a GPU of its own gets its position on the node.

    Args:
        ranks: All ranks, ordered by rank number.
    """
    envs: list[dict[str, str]] = [{} for _ in ranks]
    hosts = dict.fromkeys(rank.host for rank in ranks)
    for node, host in enumerate(hosts):
        node_ranks = [rank for rank in ranks if rank.host == host]
        gpu_indices = gpu_assignment.share_out([rank.gpus for rank in node_ranks])
        for position, (rank, gpu) in enumerate(zip(node_ranks, gpu_indices, strict=True)):
            envs[rank.number] = {
                "RANK": str(rank.number),
                "WORLD_SIZE": str(len(ranks)),
                "LOCAL_RANK": str(position if gpu is None else gpu),
                "LOCAL_WORLD_SIZE": str(len(node_ranks)),
                "GROUP_RANK": str(node),
                "GROUP_WORLD_SIZE": str(len(hosts)),
                "ROLE_RANK": str(rank.number),
                "ROLE_WORLD_SIZE": str(len(ranks)),
            }
    return envs


def _name_of(start: str) -> str:
    """Return the name of the rendezvous file, derived from an id of this launch."""
    return f".hpctrain-ddp-{hashlib.sha256(start.encode()).hexdigest()[:16]}"


def _arrivals(
    file: Path, local: Rank, size: int, connections: ExitStack
) -> dict[int, tuple[Rank, socket.socket]]:
    """On rank 0, publish its address and accept a connection from every other rank.

    Returns each peer's description and socket, by rank number.
    """
    peers: dict[int, tuple[Rank, socket.socket]] = {}
    token, start_s, warned = secrets.token_hex(16), time.monotonic(), False
    with socket.create_server(("", 0), backlog=size) as server:
        server.settimeout(1.0)
        hosts = own_addresses(local.host)
        port = server.getsockname()[1]
        _write(file, {"host": local.host, "hosts": hosts, "port": port, "token": token})
        try:
            while missing := sorted({*range(1, size)} - peers.keys()):
                waited_s = time.monotonic() - start_s
                waiting_for = (
                    f"{len(missing)} of {size} ranks to start, among them rank {missing[0]}"
                )
                if waited_s > _START_S:
                    raise BackendError(f"--ddp: waited {_START_S:g} s in vain for {waiting_for}")
                if waited_s > SAYS_AFTER_S and not warned:
                    log.warning("still waiting for %s", waiting_for)
                    warned = True
                with suppress(TimeoutError):
                    peer, _ = server.accept()
                    if rank := _who(peer, token):
                        if rank.number in peers:
                            raise BackendError(
                                f"--ddp: two processes say that they are rank {rank.number}. To "
                                "start a script twice at the same time, give each start an --out "
                                "in a folder of its own"
                            )
                        peers[rank.number] = rank, connections.enter_context(peer)
        finally:
            file.unlink(missing_ok=True)
    return peers


def _who(peer: socket.socket, token: str) -> Rank | None:
    """Read a new connection's rank description; None if it is invalid or has a wrong token."""
    peer.settimeout(_SAYS_SO_WITHIN_S)
    try:
        message = json.loads(peer.makefile().readline())
        return Rank(**message["rank"]) if message["token"] == token else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _answer(local: Rank, peers: dict[int, tuple[Rank, socket.socket]]) -> dict[str, str]:
    """On rank 0, send every peer its environment variables, and return those of rank 0."""
    envs = places([local, *(peers[number][0] for number in sorted(peers))])
    common = {"MASTER_PORT": str(_keep_port()), RUN_ID: BY_HPCTRAIN + secrets.token_hex(4)}
    common |= _TORCHRUN_DEFAULTS
    # Each node's MASTER_ADDR is the address at which it has reached rank 0.
    master_addrs = {rank.host: peer.getsockname()[0] for rank, peer in peers.values()}
    master_addrs[local.host] = next(
        (address for host, address in master_addrs.items() if host != local.host), LOCAL
    )
    for number, (rank, peer) in peers.items():
        env = envs[number] | common | {"MASTER_ADDR": master_addrs[rank.host]}
        with suppress(OSError):  # the launcher reports a rank that has died
            peer.sendall(json.dumps(env).encode() + b"\n")
    return envs[0] | common | {"MASTER_ADDR": master_addrs[local.host]}


def _keep_port() -> int:
    """Reserve a free TCP port for MASTER_PORT, in a way that survives exec of the script."""
    sock = socket.socket()
    sock.bind(("", 0))
    # With SO_REUSEADDR torch can still bind the port explicitly; no other process is assigned it.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.set_inheritable(True)
    port = int(sock.getsockname()[1])
    sock.detach()
    return port


def _write(file: Path, address: dict[str, Any]) -> None:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_durably(file, json.dumps(address).encode(), OWNER_ONLY)
    except OSError as error:
        raise WriteError(
            f"--ddp: cannot write {file.absolute()}: {reason(error)}. By this file the ranks find "
            "each other: give --out in a folder that all nodes can write"
        ) from None


def _read(file: Path) -> dict[str, Any] | None:
    """Return the address that rank 0 has published, or None if the file is not there yet."""
    try:
        # Network file systems cache failed lookups, so open the file only once it is listed.
        return json.loads(file.read_bytes()) if file.name in os.listdir(file.parent) else None
    except (OSError, ValueError):
        return None


def _ask(file: Path, local: Rank) -> dict[str, str]:
    """On ranks above 0, poll for rank 0's address, connect, and return this rank's variables."""
    with suppress(OSError):
        file.parent.mkdir(parents=True, exist_ok=True)
    start_s, warned = time.monotonic(), False
    while True:
        address = _read(file)
        result = (
            _reach(address, local) if address else f"it has not started, or has not written {file}"
        )
        if address and isinstance(result, socket.socket):
            return _told(result, address["token"], local)
        waited_s = time.monotonic() - start_s
        if waited_s > (_REACH_S if address else _START_S):
            raise BackendError(
                f"--ddp: cannot find rank 0: {result}. All nodes must see the same "
                f"{file.parent.absolute()}, resolve each other's names and allow TCP among them"
            )
        # Only ranks 1, 2, 4, 8 and so on warn: few messages, but from several nodes.
        if waited_s > SAYS_AFTER_S and not warned and local.number & (local.number - 1) == 0:
            log.warning(
                "[rank %d %s] still looking for rank 0: %s", local.number, local.host, result
            )
            warned = True
        time.sleep(_LOOK_S)


def _told(peer: socket.socket, token: str, local: Rank) -> dict[str, str]:
    """Identify this rank to rank 0 and wait for its variables, sent once all ranks are up."""
    with peer, suppress(OSError, ValueError):
        peer.settimeout(_START_S + _REACH_S)
        peer.sendall(json.dumps({"token": token, "rank": asdict(local)}).encode() + b"\n")
        return dict(json.loads(peer.makefile().readline()))
    raise BackendError("--ddp: rank 0 ended before all ranks had started; see its output")


def _reach(address: dict[str, Any], local: Rank) -> socket.socket | str:
    """Try each of rank 0's addresses; return a connected socket, or a text with the errors."""
    problems = []
    for host in [LOCAL] if address["host"] == local.host else address["hosts"]:
        try:
            return socket.create_connection((host, address["port"]), timeout=_CONNECT_S)
        except OSError as error:
            problems.append(f"{host}:{address['port']} does not answer ({error})")
    return "; ".join(problems)
