"""Carries the watchdog's heartbeats between all ranks and rank 0, collected by node.

The first rank of each node relays in both directions, so rank 0 exchanges one message with each
node. A rank whose relay has missed a beat also talks to rank 0 directly, so that a frozen relay
does not make the other ranks of its node look lost.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict

import numpy as np

from hpctrain.transport.communicator import AsyncMailbox
from hpctrain.transport.failure_detection.stall_diagnosis import RankProgressStatus
from hpctrain.transport.topology import Topology

_EMPTY_POLLS = 50
"""Consecutive empty polls after which a large job's backlog of heartbeats counts as drained. A poll
advances Open MPI's transport only once, which delivers no more than 16 or 32 messages.
"""
_ROOT_IS_ALIVE = b""
_RELAY_IS_ALIVE = b"relay"
_GOODBYE = b"bye"
_GOODBYE_TIMEOUT_S = 2.0


class HeartbeatRoutes:
    """Sends and receives the heartbeats of one rank. Every method is local.

    Args:
        mailbox: The watchdog's own mailbox.
        topology: The placement of all ranks.
        rank: This rank.
        heartbeat_s: The interval between two calls of `beat`.
        clock: Returns the watchdog's time in seconds.

    Attributes:
        statuses: On rank 0, each rank's last status and the time at which it arrived.
        root_beat_at_s: When rank 0 was last known to be alive.
        departed: The ranks that have said goodbye.
    """

    def __init__(
        self,
        mailbox: AsyncMailbox | None,
        topology: Topology,
        rank: int,
        heartbeat_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._mailbox = mailbox
        self._rank = rank
        self._heartbeat_s = heartbeat_s
        self._size = topology.size
        self._clock = clock
        self._relay, *others = topology.ranks_on_node(topology.node_of[rank])
        self._members = others if rank == self._relay else []
        self._relays = {ranks[0] for ranks in topology.ranks_by_node} - {0}
        self._is_first_beat = True
        self.root_beat_at_s = self._clock()
        no_status: tuple[RankProgressStatus | None, float] = (None, self.root_beat_at_s)
        self.statuses = [no_status] * self._size
        self.departed: set[int] = set()

    def beat(self, status: RankProgressStatus) -> None:
        """Receive the messages since the last call, and send this rank's heartbeats."""
        heard_root_at_s = self.root_beat_at_s
        senders, statuses = self._receive()
        if self._rank == 0:
            self.statuses[0] = (status, self._clock())
            for rank in sorted({*self._members, *self._relays, *senders} - self.departed):
                self._post(rank, _ROOT_IS_ALIVE)
            return
        is_root_alive = self.root_beat_at_s != heard_root_at_s
        for rank in set(self._members) - self.departed:
            self._post(rank, _ROOT_IS_ALIVE if is_root_alive else _RELAY_IS_ALIVE)
        statuses[self._rank] = status
        message = json.dumps([(rank, asdict(s)) for rank, s in statuses.items()]).encode()
        destinations = {0 if self._relay == self._rank else self._relay}
        if self._relay not in senders and not self._is_first_beat:
            destinations.add(0)  # the relay has missed a beat
        self._is_first_beat = False
        for rank in destinations:
            self._post(rank, message)

    def extend(self, seconds: float) -> None:
        """Treat all heartbeats as if they had arrived `seconds` later."""
        self.root_beat_at_s += seconds
        self.statuses = [(status, at_s + seconds) for status, at_s in self.statuses]

    def say_goodbye(self) -> None:
        """At shutdown, receive the messages that are still on their way.

        MPI libraries complain about unreceived messages. The ranks send each other a final message,
        and wait for it with a timeout, because a rank does not get here while an exception unwinds.
        """
        partners = {0, self._relay, *self._members} if self._rank > 0 else set(range(self._size))
        partners.discard(self._rank)
        for rank in partners:
            self._post(rank, _GOODBYE)
        deadline_s = time.monotonic() + _GOODBYE_TIMEOUT_S
        while not partners.issubset(self.departed) and time.monotonic() < deadline_s:
            self._receive()
            time.sleep(0.001)

    def _post(self, rank: int, payload: bytes) -> None:
        assert self._mailbox is not None
        self._mailbox.post(rank, np.frombuffer(payload, np.uint8))

    def _receive(self) -> tuple[set[int], dict[int, RankProgressStatus]]:
        """Record all waiting messages; return their senders, and the statuses in them by rank."""
        senders = set()
        statuses = {}
        for source, payload in self._drain_backlog():
            message = payload.tobytes()
            now_s = self._clock()
            senders.add(source)
            if source == 0 or message == _ROOT_IS_ALIVE:
                self.root_beat_at_s = now_s
            if message == _GOODBYE:
                self.departed.add(source)
            elif message not in (_ROOT_IS_ALIVE, _RELAY_IS_ALIVE):
                for rank, fields in json.loads(message):
                    statuses[rank] = RankProgressStatus(**fields)
                    self.statuses[rank] = (statuses[rank], now_s)
        return senders, statuses

    def _drain_backlog(self) -> Iterator[tuple[int, np.ndarray]]:
        """Yield all waiting messages, also if the main thread has not advanced MPI for long."""
        # Rank 0 may receive from all ranks. Any other rank receives from its relay or rank 0, and a
        # relay also from the other ranks of its node.
        n_senders = self._size - 1 if self._rank == 0 else 1 + len(self._members)
        deadline_s = self._clock() + self._heartbeat_s  # new messages may keep arriving
        empty = 0
        while self._mailbox is not None and empty < min(n_senders, _EMPTY_POLLS):
            messages = self._mailbox.poll()
            yield from messages
            empty = 0 if messages else empty + 1
            if self._clock() >= deadline_s:
                return
