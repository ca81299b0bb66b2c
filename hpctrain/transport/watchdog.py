"""The stall watchdog: names the ranks that wait and the ranks they wait for.

A thread on every rank tells rank 0 now and then where its main thread stands; rank 0 compares and
speaks once per stall. Rank 0 answers everybody, so a rank that stands still and hears nothing from
rank 0 speaks for itself. A rank's place is taken from its Python stack (`stacks.py`).

A rank whose heartbeat stays away is stopped, frozen or cut off. Once training has begun, that ends
all ranks with code 71, which job scripts retry. The heartbeat needs the GIL, so one native call
that holds the GIL for as long looks the same.

Before its first step a rank reads, compiles and connects. That may take hours without a `beat`, so
there a rank moves as long as it reads or computes at all (`activity.py`).
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from weakref import WeakSet

import numpy as np

from hpctrain.errors import EXIT_INTERNAL, EXIT_PROCESS_LOST, UsageError
from hpctrain.transport.communicator import Communicator, Ledger, Mailbox
from hpctrain.transport.io_activity import Activity
from hpctrain.transport.stall_diagnosis import (
    SILENT_BEATS,
    LastReport,
    RankPosition,
    Stall,
    classify,
)
from hpctrain.transport.thread_stacks import locate
from hpctrain.units import seconds

log = logging.getLogger(__name__)

HEARTBEAT_TIMEOUT = "HPCTRAIN_HEARTBEAT_TIMEOUT"
"""The variable that sets how long a rank's process may not answer; 0 means without limit."""
_HEARTBEAT_TIMEOUT_S = 90.0

_GOODBYE = b"bye"
_GOODBYE_PATIENCE_S = 2.0
_ABORT_S = 30.0
"""After so long this rank ends by itself: the log that is to be closed may lie where all hangs."""
_JOIN_S = 5.0
"""Longest wait for the thread, which may be blocked in a report or in the abort."""
_ACTIVE: WeakSet[Watchdog] = WeakSet()


def silence_all() -> None:
    """End the threads of all watchdogs, which must not use MPI after MPI_Finalize. Local."""
    for watchdog in list(_ACTIVE):
        watchdog.silence()


class Watchdog:
    """Watches over the ranks of `comm`. Collective to make and to close; `beat` is local.

    Make it in the thread whose progress is watched. It is silent for ever where threads may not
    share MPI; `note` then says so.

    Args:
        comm: The ranks; the watchdog works on a duplicate, and its own bytes are not counted.
        bucket_names: What buckets hold, by index.
        warn_s: Report once the run has stood still so long.
        abort_s: End all ranks with code 70 after so long; None: never.
        report: Takes the message; on rank 0, or where rank 0 does not answer on every rank.
        abort: Ends all ranks with an exit code (`mpi.guard().abort`).
        heartbeat_s: Interval between reports to rank 0.
        bucket: Tells the bucket that is waited for (a reducer's `current`); called by the thread.
        own_pace: Whether some ranks train on while another stands still.
        start: Says what this rank does before its first `beat`, such as "reading the data". What it
            reads and computes until then counts as moving, and a single rank is watched, too.

    Raises:
        UsageError: HPCTRAIN_HEARTBEAT_TIMEOUT is not a duration.
    """

    def __init__(
        self,
        comm: Communicator,
        bucket_names: Sequence[str],
        warn_s: float,
        abort_s: float | None,
        report: Callable[[str], None],
        abort: Callable[[int], object],
        *,
        heartbeat_s: float = 5.0,
        bucket: Callable[[], int] = lambda: -1,
        own_pace: bool = False,
        start: Callable[[], str] | None = None,
    ) -> None:
        self.note: str | None = None
        self._comm, self._bucket_names, self._bucket = comm, tuple(bucket_names), bucket
        self._warn_s, self._abort_s, self._heartbeat_s = warn_s, abort_s, heartbeat_s
        self._report, self._abort, self._own_pace = report, abort, own_pace
        self._main = threading.get_ident()
        self._moved_at_s = time.monotonic()
        self._step, self._phase, self._detail = -1 if start else 0, "start", -1
        self._doing, self._activity = start or str, Activity()
        self._ends_at_first_step = comm.size == 1 and start is not None
        self._heartbeat_timeout_s = _heartbeat_timeout_s()
        self._uses_ddp = False
        self._last_key: tuple[object, ...] | None = None
        self._places: list[tuple[RankPosition | None, float]] = [
            (None, self._moved_at_s)
        ] * comm.size
        self._heard_root_at_s = self._moved_at_s
        self._departed: set[int] = set()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        if comm.size == 1:
            self.note = "no stall watchdog: a single rank waits for nobody"
            if not start:
                return
        elif not comm.any_thread:
            self.note = "no stall watchdog: it needs MPI_THREAD_MULTIPLE"
            return
        else:
            duplicate = comm.duplicate()
            duplicate.ledger = Ledger()
            self._mailbox: Mailbox = duplicate.mailbox()
        self._start_thread()

    def _start_thread(self) -> None:
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)
        self._thread.start()
        _ACTIVE.add(self)

    def judge_by(self, warn_s: float, abort_s: float | None) -> None:
        """Set other limits. Without `abort_s` the watchdog never ends the run. Local."""
        self._warn_s, self._abort_s = warn_s, abort_s
        if abort_s is None:
            self._heartbeat_timeout_s = None

    def expect_steps(
        self, bucket_names: Sequence[str], bucket: Callable[[], int], *, own_pace: bool
    ) -> None:
        """Local. What is known only shortly before the first step; as for a new watchdog."""
        self._bucket_names, self._bucket, self._own_pace = tuple(bucket_names), bucket, own_pace

    def beat(self, step: int, phase: str, detail: int = -1) -> None:
        """Say where the loop is; costs a few attribute stores. Local.

        Args:
            step: Steps done.
            phase: A word for people: "compute", "exchange", ...
            detail: Bucket index, where the loop knows it.
        """
        self._step, self._phase, self._detail = step, phase, detail
        self._moved_at_s = time.monotonic()

    def enter(self, phase: str) -> None:
        """Report another phase of the present step, as `beat` does. Local."""
        self.beat(max(self._step, 0), phase)

    def close(self) -> None:
        """Collective, but waits only briefly for ranks that do not come. End the thread.

        After `silence` it is local.
        """
        if self._thread is not None:
            silent = self._stop.is_set()
            self._end_thread()
            self._thread = None
            if not silent:
                self._say_goodbye()

    def silence(self) -> None:
        """End the thread without waiting for other ranks, as after an exception. Local."""
        self._end_thread()

    def _end_thread(self) -> None:
        self._stop.set()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(_JOIN_S)

    def _watch(self) -> None:
        looked_s = time.monotonic()
        while not self._stop.wait(self._heartbeat_s):
            asleep_s = time.monotonic() - looked_s - self._heartbeat_s
            if asleep_s > SILENT_BEATS * self._heartbeat_s:
                self._leave_out(asleep_s)
            looked_s = time.monotonic()
            place = self._place()
            if self._ends_at_first_step and place.step >= 0:
                return  # from its first step on nobody waits for it
            if self._comm.rank == 0:
                self._places[0] = (place, time.monotonic())
                for rank in range(1, self._comm.size):
                    self._post(rank, b"")
            else:
                self._post(0, place.encode())
            if self._comm.size > 1:
                self._receive()
            if place.step >= 0 and (lost := self._unresponsive()):
                self._end(EXIT_PROCESS_LOST, lost)
            else:
                self._judge(self._everyone() if self._comm.rank == 0 else self._only_me(place))

    def _unresponsive(self) -> str | None:
        """Return a message that names the ranks whose heartbeat has timed out, if there are any."""
        if self._heartbeat_timeout_s is None:
            return None
        rank, now_s = self._comm.rank, time.monotonic()
        limit_s = max(self._heartbeat_timeout_s, SILENT_BEATS * self._heartbeat_s)
        if rank == 0:
            heard_at_s = {other: at_s for other, (_, at_s) in enumerate(self._places) if other}
        else:
            heard_at_s = {0: self._heard_root_at_s}
            limit_s += 3 * self._heartbeat_s * (rank > 1)  # rank 1 reports it for all
        lost = [
            f"rank {other} ({self._comm.topology.hosts[other]})"
            for other, at_s in heard_at_s.items()
            if now_s - at_s >= limit_s and other not in self._departed
        ]
        if not lost:
            return None
        more = f" and {len(lost) - 4} more" if len(lost) > 4 else ""
        return (
            f"no heartbeat for {limit_s:.0f} s from {', '.join(lost[:4])}{more}: ending all ranks; "
            "the run can resume from its last checkpoint. If the process was only busy in one long "
            f"native call, allow more time: {HEARTBEAT_TIMEOUT}=30m"
        )

    def _leave_out(self, asleep_s: float) -> None:
        """This process was suspended, as schedulers do it with whole jobs: nobody stood still."""
        self._moved_at_s = min(self._moved_at_s + asleep_s, time.monotonic())
        self._heard_root_at_s += asleep_s
        self._places = [(place, at_s + asleep_s) for place, at_s in self._places]

    def _everyone(self) -> Stall | None:
        now_s = time.monotonic()
        return classify(
            [LastReport(place, now_s - at_s) for place, at_s in self._places],
            hosts=self._comm.topology.hosts,
            bucket_names=self._bucket_names,
            warn_s=self._warn_s,
            heartbeat_s=self._heartbeat_s,
            own_pace=self._own_pace,
        )

    def _only_me(self, place: RankPosition) -> Stall | None:
        """Rank 0 speaks for all as long as it answers."""
        silent_s = time.monotonic() - self._heard_root_at_s
        if silent_s <= SILENT_BEATS * self._heartbeat_s or place.idle_s < self._warn_s:
            return None
        message = (
            f"no progress for {place.idle_s:.0f} s\n"
            f"  this rank {self._comm.rank} is {place.where}, at {place.at}\n"
            f"  rank 0 ({self._comm.topology.hosts[0]}) does not answer since {silent_s:.0f} s"
        )
        return Stall(message, place.idle_s, (place.step, place.phase))

    def _judge(self, stall: Stall | None) -> None:
        if stall is None:
            self._last_key = None
        elif self._abort_s is not None and stall.longest_s >= self._abort_s:
            ending = f"ending all ranks after {self._abort_s:.0f} s"
            self._end(EXIT_INTERNAL, f"{stall.message}\n  {ending}")
        else:
            self._report_once(stall)

    def _report_once(self, stall: Stall) -> None:
        if stall.key != self._last_key:
            self._last_key = stall.key
            self._report(stall.message)

    def _end(self, exit_code: int, message: str) -> None:
        last_resort = threading.Timer(_ABORT_S, os._exit, [exit_code])
        last_resort.daemon = True
        with suppress(RuntimeError):  # Python 3.12 starts no thread once the script has ended
            last_resort.start()
        self._report(message)
        log.info("%s", message)
        self._abort(exit_code)
        last_resort.cancel()
        self._stop.set()

    def _place(self) -> RankPosition:
        step, phase = self._step, self._phase
        waits, at = locate(self._main, uses_ddp=self._uses_ddp)
        waits = waits and self._comm.size > 1
        if step < 0:
            phase = self._doing()
            if self._activity.seen() and not waits:  # who waits may take a whole processor for it
                self._moved_at_s = time.monotonic()
        bucket = self._bucket()
        return RankPosition(
            step=step,
            phase=phase,
            bucket=self._detail if bucket < 0 else bucket,
            idle_s=time.monotonic() - self._moved_at_s,
            waits=waits,
            at=at,
        )

    def _post(self, rank: int, payload: bytes) -> None:
        self._mailbox.post(rank, np.frombuffer(payload, np.uint8))

    def _receive(self) -> None:
        now_s = time.monotonic()
        for source, payload in self._mailbox.poll():
            message = payload.tobytes()
            if message == _GOODBYE:
                self._departed.add(source)
            elif self._comm.rank == 0:
                self._places[source] = (RankPosition.decode(message), now_s)
            if source == 0:
                self._heard_root_at_s = now_s

    def _say_goodbye(self) -> None:
        """Take what is still on the way: MPI libraries complain about messages nobody received.

        Never hangs: while an exception unwinds, the others do not come here.
        """
        partners = range(1, self._comm.size) if self._comm.rank == 0 else range(1)
        for rank in partners:
            self._post(rank, _GOODBYE)
        deadline_s = time.monotonic() + _GOODBYE_PATIENCE_S
        while not self._departed.issuperset(partners) and time.monotonic() < deadline_s:
            self._receive()
            time.sleep(0.001)


def _heartbeat_timeout_s() -> float | None:
    """Return the seconds for which a rank may not answer, or None for no limit. Local."""
    given = os.environ.get(HEARTBEAT_TIMEOUT) or _HEARTBEAT_TIMEOUT_S
    try:
        limit_s = seconds(given)
    except ValueError:
        limit_s = -1.0
    if not limit_s >= 0:
        raise UsageError(
            f"{HEARTBEAT_TIMEOUT}={given}: give a duration such as 90 or 30m, or 0 for no limit"
        )
    return limit_s or None
