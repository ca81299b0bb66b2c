"""Computes torchrun's environment variables (RANK, MASTER_ADDR, ...) under an MPI launcher.

The rendezvous does not use MPI, because a process can initialize MPI only once and the user's
script may need it. Rank 0 writes its address to a shared file. The other ranks connect over TCP,
which shows at once whether rank 0 is reachable, and identify themselves. When all have connected,
rank 0 sends each its variables.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from hpctrain.errors import BackendError, RendezvousTimeoutError
from hpctrain.host.launcher_env import RUN_ID, RUN_ID_PREFIX, LauncherInfo
from hpctrain.host.open_files import estimate_open_files, raise_open_file_limit
from hpctrain.launch.container import detect_apptainer_gpu_flag
from hpctrain.runs.checkpoint.atomic_io import (
    PRIVATE_MODE,
    format_os_error,
    write_atomic,
    write_error_class,
)
from hpctrain.runs.io_timeout import WARN_AFTER_S
from hpctrain.runs.status import get_job_id
from hpctrain.transport import gpu_assignment
from hpctrain.transport.failure_detection.failure_reports import REPORTS_ENV
from hpctrain.transport.rendezvous_address import LOCALHOST, own_hostname_and_ips
from hpctrain.transport.tcp_handshake import (
    accept_peer,
    get_own_address,
    listen,
    make_token,
    send_greeting,
)

log = logging.getLogger(__name__)

_STARTUP_TIMEOUT_S = 300.0
"""Timeout for all ranks to start."""
_UNREACHABLE_TIMEOUT_S = 60.0
"""Timeout for reaching rank 0 at the address that it has published."""
_CONNECT_TIMEOUT_S = 5.0
_HANDSHAKE_TIMEOUT_S = 1.0
"""Timeout for a new connection to identify itself, which a real rank does at once."""
_POLL_INTERVAL_S = 0.05
_MAX_POLL_INTERVAL_S = 3.0
"""Polls become rarer with the time waited, since every rank lists a folder of a shared disk."""
_TORCHRUN_DEFAULTS = {
    "ROLE_NAME": "default",
    "TORCHELASTIC_MAX_RESTARTS": "0",  # no agent restarts ranks; the job script does
    "TORCHELASTIC_USE_AGENT_STORE": "False",  # rank 0 serves the store
}


@dataclass(frozen=True)
class RankInfo:
    """The rank number, host and visible GPUs that a rank sends to rank 0 in the rendezvous."""

    number: int
    host: str
    gpus: Sequence[str] = ()
    """Unique identifiers of the GPUs that are visible to this rank."""


_Peers = dict[int, tuple[RankInfo, socket.socket]]
"""The description and the socket of each rank above 0, by rank number."""


def rendezvous_torchrun_env(
    launch: LauncherInfo, folder: Path, command: Sequence[str] = (), *, host: str | None = None
) -> dict[str, str]:
    """Rendezvous with all ranks and return this rank's torchrun environment variables. Collective.

    These are RANK, WORLD_SIZE, LOCAL_RANK, MASTER_ADDR, MASTER_PORT and others. The port is on rank
    0's node, and stays reserved until the script listens on it. The limit on open files is raised,
    because both the rendezvous and torch's store hold a socket for each rank.

    Args:
        launch: Rank and world size, as the MPI launcher reports them.
        folder: A folder that all nodes share, for the temporary rendezvous file.
        command: The command line, which tells two launches in one job apart if the launcher does
            not give them ids (MPICH's).
        host: Name of this node; None: its host name.

    Raises:
        BackendError: The launcher gives no world size, two processes have the same rank, or rank 0
            may not open enough files.
        RendezvousTimeoutError: Ranks are missing, or cannot reach rank 0.
        WriteError: The folder cannot be written.
    """
    if launch.size is None:
        raise BackendError(
            f"--ddp: {launch.title} does not say how many ranks it has started; start them with "
            "srun, or with the mpirun or mpiexec of your MPI"
        )
    limit = raise_open_file_limit()
    needed = estimate_open_files(launch.size, nodes=1)
    if launch.rank == 0 and limit < needed:
        raise BackendError(
            f"--ddp: rank 0 needs at least {needed} open files for {launch.size} ranks, but the "
            f"hard limit on this node is {limit}. Ask the site to raise it (ulimit -Hn shows it)"
        )
    distributed = launch.size > 1
    # Apptainer's flag serves as a cheap test for GPUs, also outside a container.
    gpus = gpu_assignment.visible_gpu_ids() if distributed and detect_apptainer_gpu_flag() else ()
    local = RankInfo(launch.rank, host or socket.gethostname(), gpus)
    launch_id = launch.launch_id or " ".join([get_job_id() or "", *command])
    file = folder / _rendezvous_file_name(launch_id)
    if launch.rank > 0:
        return _fetch_env_from_rank_0(file, local)
    with ExitStack() as connections:
        peers = _accept_peers(file, local, launch.size, connections) if distributed else {}
        return _send_env_to_peers(local, peers)


def compute_torchrun_env_vars(ranks: Sequence[RankInfo]) -> list[dict[str, str]]:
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
        gpu_indices = gpu_assignment.assign_gpus_to_ranks([rank.gpus for rank in node_ranks])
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


def _rendezvous_file_name(start: str) -> str:
    """Return the name of the shared file in which rank 0 publishes its address to the others.

    It is derived from an id of this launch, so that concurrent launches use different files.
    """
    return f".hpctrain-ddp-{hashlib.sha256(start.encode()).hexdigest()[:16]}"


def _accept_peers(file: Path, local: RankInfo, size: int, connections: ExitStack) -> _Peers:
    """On rank 0, publish its address and accept a connection from every other rank.

    Returns each peer's description and socket, by rank number.
    """
    peers: _Peers = {}
    token = make_token()
    start_s = time.monotonic()
    warned = False
    with listen(backlog=size) as server:
        server.settimeout(1.0)
        hosts = own_hostname_and_ips(local.host)
        address = {"host": local.host, "hosts": hosts, "port": server.getsockname()[1]}
        _write_rendezvous_file(file, {**address, "token": token})
        try:
            while missing := sorted(set(range(1, size)) - peers.keys()):
                waited_s = time.monotonic() - start_s
                awaited = f"{len(missing)} of {size} ranks to start, among them rank {missing[0]}"
                if waited_s > _STARTUP_TIMEOUT_S:
                    message = f"--ddp: waited {_STARTUP_TIMEOUT_S:g} s in vain for {awaited}"
                    raise RendezvousTimeoutError(message)
                if waited_s > WARN_AFTER_S and not warned:
                    log.warning("still waiting for %s", awaited)
                    warned = True
                with suppress(TimeoutError):
                    if accepted := accept_peer(server, token, _HANDSHAKE_TIMEOUT_S):
                        peer, identity = accepted
                        rank = RankInfo(**identity)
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


def _count_restarts() -> int:
    """Return the number of this job's earlier attempts, as its job script counts them."""
    with suppress(ValueError):
        # The attempt number in this path includes the restarts within a job.
        if reports := os.environ.get(REPORTS_ENV):
            attempt = int(reports.rpartition("-")[2])  # the name ends in .attempt-N
        else:
            attempt = int(os.environ.get("HPCTRAIN_ATTEMPT", "1"))
            attempt += int(os.environ.get("SLURM_RESTART_COUNT", "0"))
        return max(attempt - 1, 0)
    return 0


def _send_env_to_peers(local: RankInfo, peers: _Peers) -> dict[str, str]:
    """On rank 0, send each other rank its torchrun environment variables; return rank 0's."""
    envs = compute_torchrun_env_vars([local, *(peers[number][0] for number in sorted(peers))])
    port = _reserve_master_port()
    run_id = RUN_ID_PREFIX + make_token()  # `connect_ranks` uses it as its token
    common = {"MASTER_PORT": str(port), RUN_ID: run_id, **_TORCHRUN_DEFAULTS}
    common["TORCHELASTIC_RESTART_COUNT"] = str(_count_restarts())
    # Each node's MASTER_ADDR is the address at which it has reached rank 0.
    master_addrs = {rank.host: get_own_address(peer) for rank, peer in peers.values()}
    # Rank 0's own node uses the address that another node has reached, if there is one.
    remote = (address for host, address in master_addrs.items() if host != local.host)
    master_addrs[local.host] = next(remote, LOCALHOST)
    for number, (rank, peer) in peers.items():
        env = envs[number] | common | {"MASTER_ADDR": master_addrs[rank.host]}
        with suppress(OSError):  # the launcher reports a rank that has died
            peer.sendall(json.dumps(env).encode() + b"\n")
    return envs[0] | common | {"MASTER_ADDR": master_addrs[local.host]}


def _reserve_master_port() -> int:
    """Reserve a free TCP port for MASTER_PORT, in a way that survives exec of the script."""
    sock = socket.socket()
    sock.bind(("", 0))
    # With SO_REUSEADDR torch can still bind the port explicitly; no other process is assigned it.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.set_inheritable(True)
    port = int(sock.getsockname()[1])
    sock.detach()
    return port


def _write_rendezvous_file(file: Path, address: dict[str, Any]) -> None:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(file, json.dumps(address).encode(), PRIVATE_MODE)
    except OSError as error:
        raise write_error_class(error.errno)(
            f"--ddp: cannot write {file.absolute()}: {format_os_error(error)}. The ranks find "
            "each other by this file: give --out in a folder that all nodes can write"
        ) from None


def _read_rendezvous_file(file: Path) -> dict[str, Any] | None:
    """Return the address that rank 0 has published, or None if the file is not there yet."""
    try:
        # Network file systems cache failed lookups, so open the file only once it is listed.
        return json.loads(file.read_bytes()) if file.name in os.listdir(file.parent) else None
    except (OSError, ValueError):
        return None


def _fetch_env_from_rank_0(file: Path, local: RankInfo) -> dict[str, str]:
    """Get this rank's torchrun environment variables (RANK, MASTER_ADDR, ...) from rank 0 by TCP.

    It runs on the ranks above 0, and first polls the shared `file` for rank 0's address.
    """
    with suppress(OSError):
        file.parent.mkdir(parents=True, exist_ok=True)
    start_s = time.monotonic()
    warned = False
    while True:
        address = _read_rendezvous_file(file)
        no_file = f"it has not started, or has not written {file}"
        result = _connect_to_rank_0(address, local) if address else no_file
        if address and isinstance(result, socket.socket):
            return _receive_env_from_rank_0(result, address["token"], local)
        waited_s = time.monotonic() - start_s
        if waited_s > (_UNREACHABLE_TIMEOUT_S if address else _STARTUP_TIMEOUT_S):
            raise RendezvousTimeoutError(
                f"--ddp: cannot find rank 0: {result}. All nodes must see the same "
                f"{file.parent.absolute()}, resolve each other's names and allow TCP among them"
            )
        # Only ranks 1, 2, 4, 8 and so on warn: few messages, but from several nodes.
        is_power_of_two = local.number.bit_count() == 1
        if waited_s > WARN_AFTER_S and not warned and is_power_of_two:
            prefix = f"[rank {local.number} {local.host}]"
            log.warning("%s still looking for rank 0: %s", prefix, result)
            warned = True
        time.sleep(min(max(_POLL_INTERVAL_S, waited_s / 10), _MAX_POLL_INTERVAL_S))


def _receive_env_from_rank_0(peer: socket.socket, token: str, local: RankInfo) -> dict[str, str]:
    """Identify this rank to rank 0, and wait for its torchrun environment variables.

    Rank 0 sends them once all ranks have connected.
    """
    with peer, suppress(OSError, ValueError):
        peer.settimeout(_STARTUP_TIMEOUT_S + _UNREACHABLE_TIMEOUT_S)
        send_greeting(peer, token, asdict(local))
        return dict(json.loads(peer.makefile().readline()))
    raise RendezvousTimeoutError("--ddp: rank 0 ended before all ranks had started; see its output")


def _connect_to_rank_0(address: dict[str, Any], local: RankInfo) -> socket.socket | str:
    """Try each of rank 0's addresses; return a connected socket, or a text with the errors."""
    problems = []
    candidates = [LOCALHOST] if address["host"] == local.host else address["hosts"]
    for host in candidates:
        try:
            return socket.create_connection((host, address["port"]), timeout=_CONNECT_TIMEOUT_S)
        except OSError as error:
            problems.append(f"{host}:{address['port']} does not answer ({error})")
    return "; ".join(problems)
