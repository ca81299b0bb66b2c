"""Stall watchdog that reports which ranks are waiting, and for which other ranks.

A thread on every rank periodically sends rank 0 a heartbeat with the position of its main thread,
read from its Python stack (`thread_stacks.py`). Rank 0 compares the positions and reports each
stall once. Its own heartbeat reaches every rank, so a stalled rank that gets none from rank 0
reports for itself. `heartbeat_routes.py` carries the messages.

A rank without heartbeats is stopped, frozen or cut off. Once training has begun, that aborts all
ranks with exit code 71, which job scripts retry. The heartbeat needs the GIL, so a native call that
holds the GIL for as long has the same effect. Only such a rank's node is recorded as failed: a
timeout does not show whose fault it is.

Before its first step a rank reads, compiles and connects. That may take hours without a call of
`mark_progress`, so there any reading or computing counts as progress (`io_progress_detection.py`).
The same holds while it writes the last checkpoint and exports the model. Compiling one of
hpctrain's kernels counts as progress in any step.

Under `submit --stall`, a heartbeat also says for how long its rank has shown no life
(`signs_of_life.py`). Rank 0 ends the attempt once that exceeds the limit on every rank.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakSet

from hpctrain.errors import EXIT_PROCESS_LOST, UsageError
from hpctrain.transport.communicator import Communicator, TrafficCounter
from hpctrain.transport.failure_detection.compilation import last_compiled_at_s
from hpctrain.transport.failure_detection.failed_nodes import record_failed_nodes
from hpctrain.transport.failure_detection.failure_reports import report_stall
from hpctrain.transport.failure_detection.heartbeat_routes import HeartbeatRoutes
from hpctrain.transport.failure_detection.io_progress_detection import ProcessActivityMonitor
from hpctrain.transport.failure_detection.signs_of_life import LifeMonitor
from hpctrain.transport.failure_detection.stall_diagnosis import (
    MAX_MISSED_BEATS,
    LastHeartbeat,
    RankProgressStatus,
    StallReport,
    diagnose_stall,
)
from hpctrain.transport.failure_detection.thread_stacks import (
    format_all_thread_stacks,
    get_thread_wait_and_line,
)
from hpctrain.units import parse_duration_s

if TYPE_CHECKING:
    import torch

log = logging.getLogger(__name__)

HEARTBEAT_TIMEOUT_ENV = "HPCTRAIN_HEARTBEAT_TIMEOUT"
"""Environment variable that sets how long a rank may be unresponsive; 0 means no limit."""
_HEARTBEAT_TIMEOUT_S = 90.0
_FIRST_EXCHANGE_S = 45.0
_STALL_ENV = "HPCTRAIN_STALL"
_MIN_BEATS_PER_STALL = 10
_MAX_NAMED_RANKS = 4
_REPEATED_STALL_FACTOR = 4
"""A stall that recurs at one place may be a long call, and gets this many times the limit."""

_FILE_PHASES = ("checkpoint", "export")
_ABORT_TIMEOUT_S = 30.0
"""Time after which an aborting rank exits by itself, in case its log is on a hung file system."""
_JOIN_TIMEOUT_S = 5.0
"""Longest wait for the thread, which may be blocked in a report or in the abort."""
_ACTIVE: WeakSet[Watchdog] = WeakSet()


def stop_all_watchdogs() -> None:
    """Stop all hang-detection threads at exit, so that none calls MPI after MPI_Finalize. Local."""
    for watchdog in list(_ACTIVE):
        watchdog.stop_without_waiting()


def mark_deliberate_wait() -> None:
    """Reset the hang timers of the calling thread, which is waiting on purpose. Local."""
    for watchdog in list(_ACTIVE):
        if watchdog._main_thread == threading.get_ident():
            watchdog._progress_at_s = time.monotonic()


def mark_gpu_wait(device: torch.device) -> None:
    """Tell the watchdogs that the current stream of `device` now waits for other ranks. Local.

    NCCL's calls return at once, and the host blocks at some later line, so no stack shows the wait.
    """
    if device.type == "cuda":
        for watchdog in list(_ACTIVE):
            watchdog._watch_stream(device)


class Watchdog:
    """Background thread that detects stalled or unresponsive ranks, reports them, and can abort.

    Create it in the thread whose progress it monitors. Creating and closing it are collective.
    Without MPI_THREAD_MULTIPLE it is disabled, and `note` gives the reason.

    Args:
        comm: The ranks. The watchdog works on a duplicate, and its bytes are not counted.
        bucket_names: The names of the gradient buckets, by index.
        warn_s: Report a stall after this long without progress.
        abort_s: Abort all ranks with exit code 71 after this long; None means never.
        report: Receives the message, on rank 0, or on every rank if rank 0 is unresponsive.
        abort: Aborts all ranks with an exit code, as `AbortAllRanksGuard.abort_all_ranks` does.
        heartbeat_s: Interval between heartbeats.
        bucket: Returns the index of the bucket being waited for; called by the watchdog thread.
        startup_phase: Returns what this rank is doing before its first step, such as "reading the
            data". If given, reading and computing count as progress until then, and a single
            rank is monitored too.

    Raises:
        UsageError: HPCTRAIN_HEARTBEAT_TIMEOUT or HPCTRAIN_STALL is not a duration.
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
        startup_phase: Callable[[], str] | None = None,
    ) -> None:
        self.note: str | None = None
        self._comm = comm
        self._bucket_names = tuple(bucket_names)
        self._bucket = bucket
        self._warn_s = warn_s
        self._abort_s = abort_s
        self._heartbeat_s = heartbeat_s
        self._report = report
        self._abort = abort
        self._asynchronous = False
        self._main_thread = threading.get_ident()
        self._progress_at_s = time.monotonic()
        self._compiled_at_s = last_compiled_at_s()
        self._step = -1 if startup_phase else 0  # -1 means before the first step
        self._phase = "start"
        self._startup_phase = startup_phase or (lambda: "")
        self._activity = ProcessActivityMonitor()
        self._limits_only_startup = comm.size == 1 and startup_phase is not None
        """True if `abort_s` ceases to apply at the first step."""
        self._heartbeat_timeout_s = _read_timeout(HEARTBEAT_TIMEOUT_ENV, _HEARTBEAT_TIMEOUT_S)
        self._stall_s = _read_timeout(_STALL_ENV, 0) or 0.0
        if self._stall_s:
            self._heartbeat_s = min(heartbeat_s, self._stall_s / _MIN_BEATS_PER_STALL)
        self._life = LifeMonitor(self._main_thread, self._stall_s)
        self._record_stall: Callable[[str], bool] | None = None
        self._tolerates_stall = False
        """True while a stall that an earlier attempt had too is given the longer limit."""
        self.training_step: Callable[[], int | None] = lambda: 0
        """Returns the run's step, or None after the last one. The watchdog's thread calls it."""
        self._uses_ddp = False
        self._last_key: tuple[object, ...] | None = None
        self._routes = HeartbeatRoutes(None, comm.topology, comm.rank, heartbeat_s, time.monotonic)
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        if comm.size == 1:
            self.note = "no stall watchdog: a single rank waits for nobody"
            if not startup_phase:
                return
        elif not comm.any_thread:
            self.note = "no stall watchdog: it needs MPI_THREAD_MULTIPLE"
            return
        else:
            duplicate = comm.duplicate()
            duplicate.ledger = TrafficCounter()
            self._routes = HeartbeatRoutes(
                duplicate.mailbox(), comm.topology, comm.rank, heartbeat_s, time.monotonic
            )
        self._start_thread()

    def _start_thread(self) -> None:
        self._thread = threading.Thread(target=self._heartbeat_loop, name="watchdog", daemon=True)
        self._thread.start()
        _ACTIVE.add(self)

    def enforce_stall_limit(
        self, record_stall: Callable[[str], bool], *, replaces_abort_s: bool = False
    ) -> None:
        """End the attempt if no rank shows life for HPCTRAIN_STALL seconds, if that is set. Local.

        Args:
            record_stall: Stores a stall's place, and returns False if an earlier attempt had it.
            replaces_abort_s: From the first step on, apply this limit instead of `abort_s`.
        """
        if not self._stall_s:
            return
        self._record_stall = record_stall
        if replaces_abort_s:
            self._limits_only_startup = True
        if self._comm.size == 1 and self._thread is None:
            self._start_thread()

    def set_timeouts(self, warn_s: float, abort_s: float | None) -> None:
        """Set the seconds without progress after which to warn, and to abort the job. Local.

        If `abort_s` is None, a stall never aborts the job, but a rank without heartbeats does.
        """
        self._warn_s = warn_s
        self._abort_s = abort_s

    @property
    def timeouts_s(self) -> dict[str, float | None]:
        """The timeouts that end the job, by their names in messages; None for one that is off."""
        return {
            "abort_s": self._abort_s,
            HEARTBEAT_TIMEOUT_ENV: self._heartbeat_timeout_s,
            "--stall": self._stall_s or None,
        }

    def set_buckets_and_async_mode(
        self, bucket_names: Sequence[str], bucket: Callable[[], int], *, asynchronous: bool
    ) -> None:
        """Set the bucket names and training mode for hang reports, before the first step. Local.

        Args:
            bucket_names: The names of the gradient buckets, by index.
            bucket: Returns the index of the bucket whose all-reduce is being waited for.
            asynchronous: True if some ranks keep training while another one is stalled.
        """
        self._bucket_names = tuple(bucket_names)
        self._bucket = bucket
        self._asynchronous = asynchronous

    def mark_progress(self, step: int, phase: str) -> None:
        """Reset the hang timer, and record the step and phase that training has reached.

        This is very cheap. Local.

        Args:
            step: Number of completed steps.
            phase: Name of the phase for messages, such as "compute" or "exchange".
        """
        self._step = step
        self._phase = phase
        self._progress_at_s = time.monotonic()

    def mark_step_phase(self, phase: str) -> None:
        """Reset the hang timer, and record a new phase of the current training step. Local."""
        self.mark_progress(max(self._step, 0), phase)

    def close(self) -> None:
        """Stop the watchdog thread, and receive the heartbeats that are still in flight.

        Collective, but waits only briefly for ranks that do not call it. It is local after
        `stop_without_waiting`.
        """
        if self._thread is not None:
            stopped = self._stop.is_set()
            self.stop_without_waiting()
            self._thread = None
            if not stopped:
                self._routes.say_goodbye()

    def stop_without_waiting(self) -> None:
        """Stop the watchdog thread without waiting for other ranks, as after an exception.

        Local.
        """
        self._stop.set()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(_JOIN_TIMEOUT_S)
        self.training_step = lambda: None  # a reference cycle would keep the model alive

    def abort_all_ranks(self, exit_code: int, message: str) -> None:
        """Report a message and end the job, whatever its ranks are doing. Local, in any thread."""
        self._report_and_abort(exit_code, message)

    def _watch_stream(self, device: torch.device) -> None:
        """Do nothing; a subclass may time GPU waits. This class applies `abort_s` to every wait."""

    def _heartbeat_loop(self) -> None:
        """Exchange heartbeats and check for stalls until stopped. Runs in the watchdog thread."""
        polled_s = time.monotonic()
        logged_stall_at_s = 0.0
        while not self._stop.wait(self._heartbeat_s):
            asleep_s = time.monotonic() - polled_s - self._heartbeat_s
            if asleep_s > MAX_MISSED_BEATS * self._heartbeat_s:
                self._extend_timeouts_after_suspend(asleep_s)
            polled_s = time.monotonic()
            status = self._add_lifeless_time(self._main_thread_status())
            if self._limits_only_startup and status.step >= 0:
                if not self._record_stall:
                    return  # nothing is left to watch on a single rank
                self._abort_s = None
            self._routes.beat(status)
            if status.idle_s >= self._warn_s and logged_stall_at_s != self._progress_at_s:
                logged_stall_at_s = self._progress_at_s
                _log_stacks(status.idle_s)
            if status.step >= 0 and (lost := self._find_unresponsive_ranks()):
                message, lost_ranks = lost
                self._report_and_abort(EXIT_PROCESS_LOST, message, lost_ranks)
            elif self._comm.rank == 0:
                self._abort_if_lifeless()
                # The pauses of a single rank hold up nobody, and need no warning.
                if self._comm.size > 1 or self._abort_s or status.step < 0:
                    self._report_stall_or_abort(self._detect_stall_on_any_rank())
            else:
                self._report_stall_or_abort(self._detect_stall_without_rank0(status))

    def _add_lifeless_time(self, status: RankProgressStatus) -> RankProgressStatus:
        """Add the inactive time to a status, and log the stacks at half of the stall limit."""
        if not self._record_stall:
            return status
        beat_s = self._heartbeat_s
        lifeless_s = self._life.measure_lifeless_s(status.idle_s, beat_s, waits=status.waits)
        if lifeless_s < self._stall_s / 2 or self.training_step() is None:
            return status
        if lifeless_s < self._stall_s / 2 + beat_s:
            # Log only at the first heartbeat past half of the limit.
            _log_stacks(status.idle_s)
        return replace(status, lifeless_s=lifeless_s)

    def _abort_if_lifeless(self) -> None:
        """On rank 0, end the attempt if all ranks have been inactive for the stall limit.

        If an earlier attempt stalled at the same step and line, a longer limit applies.
        """
        if not self._record_stall:
            return
        statuses = [status for status, _ in self._routes.statuses]
        if not all(status and status.lifeless_s >= self._stall_s for status in statuses):
            self._tolerates_stall = False
            return
        ranks = [status for status in statuses if status]
        longest_s = _REPEATED_STALL_FACTOR * self._stall_s
        limit_s = longest_s if self._tolerates_stall else self._stall_s
        if any(status.lifeless_s < limit_s for status in ranks):
            return
        # The ranks that wait for others are not the cause, unless all of them do.
        causes = [status for status in ranks if not status.waits] or ranks
        lines = sorted({status.at for status in causes})
        place = f"step {self.training_step()}, at {'; '.join(lines)}"
        text = f"no rank has shown life for {limit_s:g} s (--stall) in {place}"
        last_resort = _start_exit_timer(EXIT_PROCESS_LOST)  # the file system may be what hangs
        self._report(f"{text}\nstacks of rank 0:\n{format_all_thread_stacks()}")
        if self._tolerates_stall or self._record_stall(place):
            if self._tolerates_stall:  # a retry would stall again, so report a permanent failure
                report_stall(f"the repeated stall (--stall) in {place}", "permanent")
            else:
                report_stall(text)
            self._report_and_abort(
                EXIT_PROCESS_LOST,
                "ending all ranks; the run can resume from its last checkpoint. If they were only "
                "busy in one long call, submit with a longer --stall, or with --stall off",
            )
        else:
            self._tolerates_stall = True
            self._report(
                "an earlier attempt stalled at the same place and step, so this may be one long "
                f"call. The job ends if it lasts for {longest_s:g} s"
            )
        last_resort.cancel()

    def _find_unresponsive_ranks(self) -> tuple[str, list[int]] | None:
        """Return a message and the ranks whose heartbeat has timed out, or else None."""
        if self._heartbeat_timeout_s is None:
            return None
        rank = self._comm.rank
        now_s = time.monotonic()
        limit_s = max(self._heartbeat_timeout_s, MAX_MISSED_BEATS * self._heartbeat_s)
        if rank == 0:
            beat_at_s = {
                other: at_s for other, (_, at_s) in enumerate(self._routes.statuses) if other != 0
            }
        else:
            beat_at_s = {0: self._routes.root_beat_at_s}
            if rank > 1:  # higher ranks wait longer, so that only rank 1 reports the loss of rank 0
                limit_s += 3 * self._heartbeat_s
        lost = [
            other
            for other, at_s in beat_at_s.items()
            if now_s - at_s >= limit_s and other not in self._routes.departed
        ]
        if not lost:
            return None
        named, unnamed = lost[:_MAX_NAMED_RANKS], lost[_MAX_NAMED_RANKS:]
        suffix = f" and {len(unnamed)} more" if unnamed else ""
        names = ", ".join(f"rank {r} ({self._comm.topology.hosts[r]})" for r in named)
        message = (
            f"no heartbeat for {limit_s:.0f} s from {names}{suffix}: ending all "
            "ranks; the run can resume from its last checkpoint. If the process was only busy in "
            f"one long native call, allow more time: {HEARTBEAT_TIMEOUT_ENV}=30m"
        )
        return message, lost

    def _extend_timeouts_after_suspend(self, asleep_s: float) -> None:
        """Extend all hang timeouts by the time for which the job was suspended.

        A job that the batch scheduler paused and resumed is then not mistaken for a hung one.
        """
        self._progress_at_s = min(self._progress_at_s + asleep_s, time.monotonic())
        self._routes.extend(asleep_s)

    def _detect_stall_on_any_rank(self) -> StallReport | None:
        """Check the latest heartbeats of all ranks for a hang, and return a report or None.

        Runs on rank 0.
        """
        now_s = time.monotonic()
        return diagnose_stall(
            [LastHeartbeat(status, now_s - at_s) for status, at_s in self._routes.statuses],
            hosts=self._comm.topology.hosts,
            bucket_names=self._bucket_names,
            warn_s=self._warn_s,
            heartbeat_s=self._heartbeat_s,
            asynchronous=self._asynchronous,
        )

    def _detect_stall_without_rank0(self, status: RankProgressStatus) -> StallReport | None:
        """Return a report if this rank hangs and rank 0 does not respond, or else None.

        Rank 0 normally reports hangs for all ranks, so the others do so only when it cannot.
        """
        silent_s = time.monotonic() - self._routes.root_beat_at_s
        if silent_s <= MAX_MISSED_BEATS * self._heartbeat_s or status.idle_s < self._warn_s:
            return None
        message = (
            f"no progress for {status.idle_s:.0f} s\n"
            f"  this rank {self._comm.rank} is {status.phase_and_step_text}, at {status.at}\n"
            f"  rank 0 ({self._comm.topology.hosts[0]}) does not answer since {silent_s:.0f} s"
        )
        return StallReport(message, status.idle_s, (status.step, status.phase))

    def _report_stall_or_abort(self, stall: StallReport | None) -> None:
        """Warn once about a detected hang, or abort all ranks if it has lasted too long.

        The limit is `abort_s` seconds. `stall` is None if training is making progress.
        """
        if stall is None:
            self._last_key = None
        elif self._abort_s is not None and stall.duration_s >= self._abort_s:
            ending = f"ending all ranks after {self._abort_s:.0f} s"
            self._report_and_abort(EXIT_PROCESS_LOST, f"{stall.message}\n  {ending}")
        else:
            self._report_stall_if_new(stall)

    def _report_stall_if_new(self, stall: StallReport) -> None:
        if stall.key != self._last_key:
            self._last_key = stall.key
            self._report(stall.message)

    def _report_and_abort(self, exit_code: int, message: str, lost: Sequence[int] = ()) -> None:
        last_resort = _start_exit_timer(exit_code)
        self._report(message)
        log.info("%s", message)
        topology = self._comm.topology
        record_failed_nodes((topology.hosts[rank] for rank in lost), topology.n_nodes)
        self._abort(exit_code)
        last_resort.cancel()
        self._stop.set()

    def _main_thread_status(self) -> RankProgressStatus:
        """Return the main thread's step, phase, idle time and line of code for a heartbeat."""
        step = self._step
        phase = self._phase
        waits, at = get_thread_wait_and_line(self._main_thread, uses_ddp=self._uses_ddp)
        waits = waits and self._comm.size > 1
        if step < 0:
            phase = self._startup_phase()
        counts_activity = step < 0 or phase in _FILE_PHASES
        # Waiting in MPI may spin on a CPU.
        if counts_activity and self._activity.did_io_or_cpu_work() and not waits:
            self._progress_at_s = time.monotonic()
        if (compiled_at_s := last_compiled_at_s()) > self._compiled_at_s:
            self._compiled_at_s = compiled_at_s
            self._progress_at_s = time.monotonic()
        bucket = self._bucket()
        idle_s = time.monotonic() - self._progress_at_s
        return RankProgressStatus(step, phase, bucket, idle_s, waits, at)


def _start_exit_timer(exit_code: int) -> threading.Timer:
    timer = threading.Timer(_ABORT_TIMEOUT_S, os._exit, [exit_code])
    timer.daemon = True
    with suppress(RuntimeError):  # Python 3.12 starts no thread once the script has ended
        timer.start()
    return timer


def _log_stacks(idle_s: float) -> None:
    """Write all stacks to this rank's log, in a new thread, since the file system may hang."""
    text = f"stacks after {idle_s:.0f} s without progress:\n{format_all_thread_stacks()}"
    with suppress(RuntimeError):  # Python 3.12 starts no thread once the script has ended
        threading.Thread(target=log.info, args=("%s", text), daemon=True).start()


def read_first_exchange_limit_s() -> float | None:
    """Return the time for the ranks' first messages, or None if limits are turned off. Local."""
    limit_s = _read_timeout(HEARTBEAT_TIMEOUT_ENV, _FIRST_EXCHANGE_S)
    if limit_s is None or _read_timeout(_STALL_ENV, _FIRST_EXCHANGE_S) is None:
        return None
    return max(limit_s, _FIRST_EXCHANGE_S)


def _read_timeout(variable: str, default_s: float) -> float | None:
    """Return a timeout in seconds from the environment, or None for no limit. Local."""
    value = os.environ.get(variable) or default_s
    try:
        limit_s = parse_duration_s(value)
    except ValueError:
        limit_s = -1.0
    if not limit_s >= 0:  # malformed, negative or NaN
        raise UsageError(
            f"{variable}={value}: give a duration such as 90 or 30m, or 0 for no limit"
        )
    return limit_s or None
