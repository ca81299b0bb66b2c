"""Puts a time limit on the first MPI messages between nodes, which no watchdog covers yet.

Each rank exchanges two small messages and a large one with its two neighbors in rank order. That
ring enters and leaves every node, and costs six messages per rank.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import NoReturn

from hpctrain.errors import EXIT_PROCESS_LOST, warn_user
from hpctrain.host.interfaces import Interface
from hpctrain.transport.failure_detection.failure_reports import (
    CANNOT_CONNECT,
    report_if_killed,
    report_stall,
)
from hpctrain.transport.failure_detection.watchdog import HEARTBEAT_TIMEOUT_ENV
from hpctrain.transport.mpi.load_library import MPI
from hpctrain.transport.network_choice import NETWORK_ENV

_LARGE_BYTES = 20_000
"""More than a jumbo frame holds, and less than libraries send without a handshake."""
_LARGE_WARNING_S = 5.0
"""Time after which a missing large message is reported. Open MPI may abort a few seconds later."""
_WARNING_S = 60.0
_WAIT_AND_PRINT = """import select, sys
if not select.select([sys.stdin], [], [], float(sys.argv[1]))[0]:
    print(sys.argv[2], file=sys.stderr)"""
_GREETING_TAG = 32_123
_BYSTANDER_S = 10.0
"""Extra time in collectives, so that the ranks at a broken link report it first."""
_RANKS_PER_EXTRA_S = 50
_PRINT_S = 2.0
"""Time for the other ranks at a broken link to print, before the first one ends the launch."""
_BLOCKED = (
    "A firewall may block MPI's ports, or an interface may lead to no other node. Select one that "
    f"connects all nodes with {NETWORK_ENV}=NAME. Under Open MPI, name an open range of ports with "
    "OMPI_MCA_btl_tcp_port_min_v4 and OMPI_MCA_btl_tcp_port_range_v4"
)
_WRONG_MTU = (
    "Small messages arrive, so a switch port or a node probably has a smaller MTU than this node. "
    f"Ask the site to correct it, or select another network with {NETWORK_ENV}=NAME"
)


@contextmanager
def warn_if_init_hangs() -> Iterator[None]:
    """Warn if the block, MPI_Init, takes a minute. A library may send its first messages there.

    It cannot end the job, because MPI_Init also waits for late ranks. No Python thread runs during
    that call, so another process keeps the time, until its input is closed.
    """
    text = (
        f"hpctrain: warning: MPI has not started on {socket.gethostname()} after {_WARNING_S:.0f} "
        f"s. A rank may not have called hpctrain yet. If all have: {_BLOCKED}"
    )
    argv = [sys.executable, "-I", "-S", "-c", _WAIT_AND_PRINT, str(_WARNING_S), text]
    with ExitStack() as stack:
        with suppress(OSError):  # the training must not depend on this process
            stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE))
        yield


class FirstExchange:
    """Makes the ranks' first messages, and ends this rank with code 71 if they do not arrive.

    Args:
        interfaces: The interfaces that MPI may use for TCP, for the error message.
        limit_s: The time for a message to arrive, or None to warn and go on waiting.
        have_arrived: True if all ranks are known to be here, because they have just left MPI_Init.
            Otherwise a rank may still be importing or preparing data, and a wait only warns.
    """

    def __init__(
        self, interfaces: Sequence[Interface], limit_s: float | None, *, have_arrived: bool
    ) -> None:
        self._interfaces = interfaces
        self._has_limit = limit_s is not None
        self._limit_s = limit_s or _WARNING_S
        self._have_arrived = have_arrived
        self._caller = threading.current_thread()
        self._allows_threads = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self._rank = MPI.COMM_WORLD.Get_rank()
        self._size = MPI.COMM_WORLD.Get_size()
        self._neighbors = sorted({(self._rank + step) % self._size for step in (-1, 1)})
        self._receives: dict[int, MPI.Request] = {}
        """The pending message of each neighbor, from which a timeout learns who is silent."""
        self._connecting_to: int | None = None
        """Set during a send, which in Intel MPI blocks all calls until the peer is connected."""

    @contextmanager
    def connect(self) -> Iterator[MPI.Intracomm]:
        """Yield a tested duplicate of MPI_COMM_WORLD, and watch the block as well. Collective."""
        collective_s = self._limit_s + _BYSTANDER_S + self._size / _RANKS_PER_EXTRA_S
        # Open MPI itself aborts if it finds no route, and then nobody could report the reason.
        reason = (
            f"{CANNOT_CONNECT}: MPI has aborted in its first messages, probably because of a "
            f"firewall, a wrong MTU or an interface that leads nowhere. {self._describe_node()}"
        )
        with report_if_killed(reason if self._have_arrived and self._rank == 0 else ""):
            comm = self._duplicate_world(collective_s)
            with self._watch(collective_s, _BLOCKED):
                comm.Barrier()  # or a neighbor's missing small message would delay its large one
            with (
                _call_if_slow(_LARGE_WARNING_S, partial(self._warn, _LARGE_WARNING_S, _WRONG_MTU)),
                self._watch(self._limit_s, _WRONG_MTU),
            ):
                self._exchange(comm, bytes(_LARGE_BYTES))
            with self._watch(collective_s, _BLOCKED):
                yield comm

    def _duplicate_world(self, collective_s: float) -> MPI.Intracomm:
        """Duplicate MPI_COMM_WORLD, and exchange a small message with the neighbors."""
        world = MPI.COMM_WORLD
        # A greeting shows which link is broken if the duplication hangs. A script that has started
        # MPI might receive it by mistake, so only ranks that have just left MPI_Init send one.
        greets = self._have_arrived
        peers = self._neighbors if greets else []
        greetings = {rank: world.Irecv(bytearray(1), rank, _GREETING_TAG) for rank in peers}
        self._receives = dict(greetings)
        with (
            _call_if_slow(self._limit_s, self._end_if_a_neighbor_is_silent),
            self._watch(collective_s, _BLOCKED),
        ):
            sends = self._send(world, bytes(1), peers, _GREETING_TAG)
            comm = world.Dup()
        self._have_arrived = True

        with self._watch(self._limit_s, _BLOCKED):
            for rank, (has_greeted,) in self._exchange(comm, bytes([greets])).items():
                if has_greeted and not greets:
                    world.Recv(bytearray(1), rank, _GREETING_TAG)
                elif greets and not has_greeted:
                    greetings[rank].Cancel()
            MPI.Request.Waitall([*greetings.values(), *sends])
        return comm

    def _exchange(self, comm: MPI.Intracomm, message: bytes) -> dict[int, bytearray]:
        """Send a message to the neighbors, and return theirs, which have the same size."""
        buffers = {rank: bytearray(len(message)) for rank in self._neighbors}
        self._receives = {rank: comm.Irecv(buffer, rank) for rank, buffer in buffers.items()}
        sends = self._send(comm, message, self._neighbors)
        while self._list_silent_neighbors():
            time.sleep(0.001)
        MPI.Request.Waitall([*self._receives.values(), *sends])
        self._receives = {}
        return buffers

    def _send(
        self, comm: MPI.Intracomm, message: bytes, ranks: Sequence[int], tag: int = 0
    ) -> list[MPI.Request]:
        sends = []
        for rank in ranks:
            self._connecting_to = rank
            sends.append(comm.Isend(message, rank, tag))
        self._connecting_to = None
        return sends

    def _list_silent_neighbors(self) -> list[int]:
        if (rank := self._connecting_to) is not None:
            return [rank]
        if threading.current_thread() is not self._caller and not self._allows_threads:
            return []
        return [rank for rank, receive in self._receives.items() if not receive.Get_status()]

    def _end_if_a_neighbor_is_silent(self) -> None:
        if self._list_silent_neighbors():
            self._on_timeout(self._limit_s, _BLOCKED)

    @contextmanager
    def _watch(self, timeout_s: float, advice: str) -> Iterator[None]:
        try:
            with _call_if_slow(timeout_s, partial(self._on_timeout, timeout_s, advice)):
                yield
        except MPI.Exception as error:
            self._end(f"at rank {self._rank}, MPI has failed ({error})", advice)

    def _on_timeout(self, timeout_s: float, advice: str) -> None:
        if not self._have_arrived:
            self._warn(timeout_s, f"A rank may not have called hpctrain yet. If all have: {advice}")
        elif not self._has_limit:
            self._warn(timeout_s, advice)
        else:
            advice += f". {HEARTBEAT_TIMEOUT_ENV}=10m gives it more time"
            self._end(self._describe_wait(timeout_s), advice)

    def _warn(self, waited_s: float, advice: str) -> None:
        # Of the first two ranks, at least one is not the late one.
        if self._list_silent_neighbors() or self._rank <= 1:
            warn_user(
                f"warning: {self._describe_wait(waited_s)}. {self._describe_node()}. {advice}"
            )

    def _end(self, problem: str, advice: str) -> NoReturn:
        text = f"{CANNOT_CONNECT}: {problem}. {self._describe_node()}"
        warn_user(f"{text}. {advice}")
        report_stall(text)
        time.sleep(_PRINT_S)
        os._exit(EXIT_PROCESS_LOST)  # MPI_Abort may wait for the unreachable nodes

    def _describe_wait(self, waited_s: float) -> str:
        peers = (
            " and ".join(f"rank {rank}" for rank in self._list_silent_neighbors())
            or "the other ranks"
        )
        return f"rank {self._rank} has waited {waited_s:.0f} s for a message from {peers}"

    def _describe_node(self) -> str:
        texts = []
        for interface in self._interfaces:
            state = f"MTU {interface.mtu}" if interface.has_link else "no link"
            family = "IPv6 only, " if ":" in interface.address else ""
            texts.append(f"{interface.name} ({interface.address}, {family}{state})")
        return f"On {socket.gethostname()}, MPI has {' and '.join(texts) or 'no interface'}"


@contextmanager
def _call_if_slow(timeout_s: float, callback: Callable[[], None]) -> Iterator[None]:
    """Call `callback` from another thread if the block takes longer than `timeout_s`."""
    timer = threading.Timer(timeout_s, callback)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
