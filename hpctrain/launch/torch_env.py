"""What torch.distributed reads from the environment, for scripts that no torchrun starts.

MPI stays out of it: a process can start MPI only once, and that is for the script that this process
becomes. Rank 0 writes a file that says where it listens. The others connect, which shows at once
whether they reach it, and say who they are. When all are there, each gets its variables.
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
"""How long ranks wait for others to start."""
_REACH_S = 60.0
"""How long a rank tries to reach rank 0 where that says it listens."""
_CONNECT_S = 5.0
_SAYS_SO_WITHIN_S = 1.0
"""Who connects says at once who it is."""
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
    """What a rank says of itself."""

    number: int
    host: str
    gpus: Sequence[str] = ()
    """Identities of those that it sees."""


def variables(
    launch: Launch, folder: Path, command: Sequence[str] = (), *, host: str | None = None
) -> dict[str, str]:
    """Collective. This rank's RANK, WORLD_SIZE, LOCAL_RANK, MASTER_ADDR, MASTER_PORT and others.

    The port is on rank 0's node, and stays free until the script listens there.

    Args:
        launch: What the launcher says.
        folder: One that all nodes see, for a file that is gone afterwards.
        command: Words by which two starts in one job differ, where their launcher has no names for
            them (MPICH's).
        host: What this node is called; None: its host name.

    Raises:
        BackendError: ranks are missing, or do not reach rank 0.
        WriteError: the folder cannot be written.
    """
    if launch.size is None:
        raise BackendError(
            f"--ddp: {launch.title} does not say how many ranks it has started; start them with "
            "srun, or with the mpirun or mpiexec of your MPI"
        )
    several = launch.size > 1
    seen = gpu_assignment.identities() if several and gpu_flag() else ()
    me = Rank(launch.rank, host or socket.gethostname(), seen)
    file = folder / _name_of(launch.start or " ".join([job_id() or "", *command]))
    if launch.rank > 0:
        return _ask(file, me)
    with ExitStack() as connections:
        peers = _arrivals(file, me, launch.size, connections) if several else {}
        return _answer(me, peers)


def places(ranks: Sequence[Rank]) -> list[dict[str, str]]:
    """For each rank the variables that say which one it is. Pure.

    LOCAL_RANK is the index of its own GPU among those that it sees: 0 on all ranks of a node where
    each is shown one alone. A rank without a GPU of its own has its number on the node.

    Args:
        ranks: All, by their numbers.
    """
    found: list[dict[str, str]] = [{} for _ in ranks]
    hosts = dict.fromkeys(one.host for one in ranks)
    for node, host in enumerate(hosts):
        here = [one for one in ranks if one.host == host]
        own = gpu_assignment.share_out([one.gpus for one in here])
        for position, (one, gpu) in enumerate(zip(here, own, strict=True)):
            found[one.number] = {
                "RANK": str(one.number),
                "WORLD_SIZE": str(len(ranks)),
                "LOCAL_RANK": str(position if gpu is None else gpu),
                "LOCAL_WORLD_SIZE": str(len(here)),
                "GROUP_RANK": str(node),
                "GROUP_WORLD_SIZE": str(len(hosts)),
                "ROLE_RANK": str(one.number),
                "ROLE_WORLD_SIZE": str(len(ranks)),
            }
    return found


def _name_of(start: str) -> str:
    return f".hpctrain-ddp-{hashlib.sha256(start.encode()).hexdigest()[:16]}"


def _arrivals(
    file: Path, me: Rank, size: int, connections: ExitStack
) -> dict[int, tuple[Rank, socket.socket]]:
    """On rank 0: the others, each with its connection."""
    found: dict[int, tuple[Rank, socket.socket]] = {}
    token, began_s, said = secrets.token_hex(16), time.monotonic(), False
    with socket.create_server(("", 0), backlog=size) as server:
        server.settimeout(1.0)
        hosts = own_addresses(me.host)
        _write(
            file, {"host": me.host, "hosts": hosts, "port": server.getsockname()[1], "token": token}
        )
        try:
            while missing := sorted({*range(1, size)} - found.keys()):
                waited_s = time.monotonic() - began_s
                what = f"{len(missing)} of {size} ranks to start, among them rank {missing[0]}"
                if waited_s > _START_S:
                    raise BackendError(f"--ddp: waited {_START_S:g} s in vain for {what}")
                if waited_s > SAYS_AFTER_S and not said:
                    log.warning("still waiting for %s", what)
                    said = True
                with suppress(TimeoutError):
                    peer, _ = server.accept()
                    if rank := _who(peer, token):
                        if rank.number in found:
                            raise BackendError(
                                f"--ddp: two processes say that they are rank {rank.number}. To "
                                "start a script twice at the same time, give each start an --out "
                                "in a folder of its own"
                            )
                        found[rank.number] = rank, connections.enter_context(peer)
        finally:
            file.unlink(missing_ok=True)
    return found


def _who(peer: socket.socket, token: str) -> Rank | None:
    """Which rank has connected; None for a stranger."""
    peer.settimeout(_SAYS_SO_WITHIN_S)
    try:
        said = json.loads(peer.makefile().readline())
        return Rank(**said["rank"]) if said["token"] == token else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _answer(me: Rank, peers: dict[int, tuple[Rank, socket.socket]]) -> dict[str, str]:
    """On rank 0: tell the others their variables; its own."""
    found = places([me, *(peers[number][0] for number in sorted(peers))])
    common = {"MASTER_PORT": str(_keep_port()), RUN_ID: BY_HPCTRAIN + secrets.token_hex(4)}
    common |= _TORCHRUN_DEFAULTS
    # By the address at which each node has reached this one.
    reached = {rank.host: peer.getsockname()[0] for rank, peer in peers.values()}
    reached[me.host] = next((at for host, at in reached.items() if host != me.host), LOCAL)
    for number, (rank, peer) in peers.items():
        own = found[number] | common | {"MASTER_ADDR": reached[rank.host]}
        with suppress(OSError):  # the launcher sees that it is gone
            peer.sendall(json.dumps(own).encode() + b"\n")
    return found[0] | common | {"MASTER_ADDR": reached[me.host]}


def _keep_port() -> int:
    """A free port, which stays this process's when it becomes another program."""
    kept = socket.socket()
    kept.bind(("", 0))
    # Asked for by its number, as torch does, it can be had all the same.
    kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    kept.set_inheritable(True)
    port = int(kept.getsockname()[1])
    kept.detach()
    return port


def _write(file: Path, place: dict[str, Any]) -> None:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_durably(file, json.dumps(place).encode(), OWNER_ONLY)
    except OSError as error:
        raise WriteError(
            f"--ddp: cannot write {file.absolute()}: {reason(error)}. By this file the ranks find "
            "each other: give --out in a folder that all nodes can write"
        ) from None


def _read(file: Path) -> dict[str, Any] | None:
    """What rank 0 has written; None: nothing yet."""
    try:
        # A network file system remembers for a while that a file was not there, so it is asked for
        # only when it is listed.
        return json.loads(file.read_bytes()) if file.name in os.listdir(file.parent) else None
    except (OSError, ValueError):
        return None


def _ask(file: Path, me: Rank) -> dict[str, str]:
    """On the other ranks: their variables, from rank 0."""
    with suppress(OSError):
        file.parent.mkdir(parents=True, exist_ok=True)
    began_s, said = time.monotonic(), False
    while True:
        place = _read(file)
        found = _reach(place, me) if place else f"it has not started, or has not written {file}"
        if place and isinstance(found, socket.socket):
            return _told(found, place["token"], me)
        waited_s = time.monotonic() - began_s
        if waited_s > (_REACH_S if place else _START_S):
            raise BackendError(
                f"--ddp: cannot find rank 0: {found}. All nodes must see the same "
                f"{file.parent.absolute()}, resolve each other's names and allow TCP among them"
            )
        # Ranks 1, 2, 4, 8 and so on speak: a few, and not all on one node.
        if waited_s > SAYS_AFTER_S and not said and me.number & (me.number - 1) == 0:
            log.warning("[rank %d %s] still looking for rank 0: %s", me.number, me.host, found)
            said = True
        time.sleep(_LOOK_S)


def _told(peer: socket.socket, token: str, me: Rank) -> dict[str, str]:
    """What rank 0 answers when all have started."""
    with peer, suppress(OSError, ValueError):
        peer.settimeout(_START_S + _REACH_S)
        peer.sendall(json.dumps({"token": token, "rank": asdict(me)}).encode() + b"\n")
        return dict(json.loads(peer.makefile().readline()))
    raise BackendError("--ddp: rank 0 ended before all ranks had started; see what it said")


def _reach(place: dict[str, Any], me: Rank) -> socket.socket | str:
    """A connection to rank 0, or why there is none."""
    problems = []
    for host in [LOCAL] if place["host"] == me.host else place["hosts"]:
        try:
            return socket.create_connection((host, place["port"]), timeout=_CONNECT_S)
        except OSError as error:
            problems.append(f"{host}:{place['port']} does not answer ({error})")
    return "; ".join(problems)
