"""Handles requests to stop a run: SIGUSR1, SIGTERM, Ctrl-C, the walltime limit and the STOP file.

A signal handler only sets a flag. `poll_stop_reason` reads it after each step, the control
all-reduce (`control_plane.py`) passes it to all ranks, and the training loop (`trainer.py`, or
`custom_loop/resume/resume_manager.py`) writes a checkpoint and exits with code 75. The handler must
not do more: it runs between any two instructions, so even printing a line can crash (a buffered
writer is entered twice). SIGUSR2 is never used, because it kills MPICH's launcher.

The deadline rule. With `left` seconds to the earliest known end of the job, stop when

    left <= budget
    budget  = min(needed + reserve, max(total / 2, needed))
    needed  = save_s + (2 + late) poll_s
    reserve = save_s + min(60 s, total / 10)

save_s: longest checkpoint; poll_s: longest time between two polls so far (a step, or an evaluation
between two steps), twice because the ranks agree one step late; late: how many more steps they take
to agree where there are several replicas; total: the time from the start of the process to its end.
So normally the budget is two checkpoints, two steps and 60 s. A short walltime shrinks the reserve:
at most half of the walltime is given up, but the time for one checkpoint is always left.

SLURM_JOB_END_TIME is set when the job starts. An operator may have extended the job since, and
SLURM adds the time of a suspension. So shortly before it, rank 0 queries SLURM and decides alone.
"""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from hpctrain.control.forked_children import restore_handlers_in_children
from hpctrain.errors import BackendError, UsageError
from hpctrain.host.launcher_env import STOP_SIGNAL_ENV, detect_launcher_from_env
from hpctrain.transport import profile_marks

NONE, STOP_FILE, DEADLINE, USR1, TERM, INT = range(6)
"""The codes of the stop reasons, the most urgent last, because ranks all-reduce their maximum."""

_DESCRIPTIONS = {
    NONE: "not stopped",
    STOP_FILE: "the STOP file (hpctrain stop)",
    DEADLINE: "the deadline (--walltime or SLURM_JOB_END_TIME)",
    USR1: "SIGUSR1",
    TERM: "SIGTERM",
    INT: "Ctrl-C (SIGINT)",
}
_SIGNALS = {signal.SIGUSR1: USR1, signal.SIGTERM: TERM, signal.SIGINT: INT}
_FILE_POLL_S = 2.0
_RESERVE_S = 60.0
_QUERY_AHEAD_S = 30.0
"""SLURM is queried this long before the run would stop; the query times out after 20 s."""


def describe_stop_reason(code: int) -> str:
    """Return a readable name, such as "SIGTERM", for the code of a reason to stop training.

    The text is worded to follow "stopped by".
    """
    return _DESCRIPTIONS[code]


def walltime_safety_margin_s(save_s: float, poll_s: float, total_s: float, late: int = 0) -> float:
    """Return how many seconds before the job's time limit training must stop to checkpoint safely.

    `save_s` is the longest checkpoint write, `poll_s` the longest time between two checks for a
    stop, `total_s` the job's whole time, and `late` the extra steps until all ranks agree. The
    module's docstring has the formula.
    """
    needed = save_s + (2 + late) * poll_s
    reserve = save_s + min(_RESERVE_S, total_s / 10)
    return min(needed + reserve, max(total_s / 2, needed))


def process_start_time_s() -> float:
    """Return when this process started, in seconds since the epoch; now if /proc is absent.

    That is before Python and torch were imported, which takes up to a minute on a parallel file
    system.
    """
    try:
        fields_after_name = Path("/proc/self/stat").read_text().rsplit(")", 1)[1].split()
        ticks = int(fields_after_name[19])  # `starttime` in proc(5)
        uptime_s = float(Path("/proc/uptime").read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return time.time()
    return time.time() - max(uptime_s - ticks / os.sysconf("SC_CLK_TCK"), 0.0)


SIGNAL_BLOCKED_ENV = "HPCTRAIN_SIGNAL_HELD"
"""The variable by which `hpctrain run` informs its child that SIGUSR1 is blocked and may be
pending.
"""


_early_signal = NONE


def catch_early_sigusr1() -> None:
    """Install a handler that remembers a SIGUSR1 (checkpoint and stop) sent during startup.

    A `StopRequestWatcher` that is created later acts on it.

    A program calls this first: schedulers send the signal up to a minute early, and importing torch
    and starting MPI take long. Without a handler the signal would kill the process.
    """
    signal.signal(signal.SIGUSR1, _remember_early_signal)


def catch_sigusr1_during_import(environment: Mapping[str, str] = os.environ) -> None:
    """Make sure that a scheduler's SIGUSR1 (checkpoint and stop) does not kill a starting script.

    It is called by `import hpctrain`. Under an MPI launcher or in a batch job, it installs a
    handler that remembers the signal until training can act on it.

    A handler that the script has installed stays, and one that it installs later replaces this one.
    """
    if threading.current_thread() is not threading.main_thread():
        return
    if environment.get(STOP_SIGNAL_ENV) == "USR1":
        return  # Lightning installs its handler only if there is none
    launch = detect_launcher_from_env(environment)
    is_in_job = SIGNAL_BLOCKED_ENV in environment or launch.in_batch_job or launch.family != "none"
    if is_in_job and signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
        catch_early_sigusr1()
    if SIGNAL_BLOCKED_ENV in environment:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])


def block_sigusr1_until_import() -> None:
    """Block SIGUSR1 before a user's script is exec'ed, so that the signal cannot kill it early.

    The script unblocks it when it imports hpctrain, which installs a handler.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    os.environ[SIGNAL_BLOCKED_ENV] = "1"
    if _early_signal:
        # The flag would be lost in the exec, whereas a pending signal survives it.
        os.kill(os.getpid(), signal.SIGUSR1)


def _remember_early_signal(number: int, frame: FrameType | None) -> None:
    global _early_signal
    _early_signal = USR1


class StopRequestWatcher:
    """Context manager that detects on one rank when training should checkpoint and stop.

    It watches for signals, for the approach of the job's time limit, and for a file named STOP in
    the run's output folder.

    The first SIGUSR1, SIGTERM or Ctrl-C requests a stop; a second Ctrl-C kills. Outside of the main
    thread (ranks as threads) Python allows no handlers; deadline and STOP file are still watched.

    Args:
        walltime_s: `--walltime`, from the start of the process; None for no limit.
        stop_file: on rank 0 the run folder's STOP file, None on the others.
        on_force: Called in another thread if the STOP file asks to end the job at once.
        on_file_poll: Called in that thread, every few seconds, with the seconds left to the job.
        environment: where rank 0 looks up SLURM_JOB_END_TIME (seconds since the epoch).

    Raises:
        UsageError: walltime_s is not positive.
    """

    def __init__(
        self,
        walltime_s: float | None = None,
        stop_file: Path | None = None,
        *,
        on_force: Callable[[], None] = lambda: None,
        on_file_poll: Callable[[float], None] = lambda _: None,
        environment: Mapping[str, str] = os.environ,
        start_s: float | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        if walltime_s is not None and walltime_s <= 0:
            raise UsageError(f"--walltime {walltime_s:g}: must be more than 0 seconds, e.g. 30m")
        self._clock = clock
        self._start_s = process_start_time_s() if start_s is None else start_s
        self._walltime_end_s = math.inf if walltime_s is None else self._start_s + walltime_s
        slurm_end = environment.get("SLURM_JOB_END_TIME", "")
        has_stop_file = stop_file is not None  # only rank 0 can have one
        known = has_stop_file and slurm_end.isdigit() and int(slurm_end) > 0
        self._slurm_end_s = float(slurm_end) if known else math.inf
        self._job = environment.get("SLURM_JOB_ID", "")
        self._queried_end_s = math.inf
        """The end time for which SLURM was last queried."""
        self._stop_file = stop_file
        self._on_force = on_force
        self._on_file_poll = on_file_poll
        self._signaled = _early_signal
        self._reason = NONE
        self._stop_file_seen = False
        self._poll_s = 0.0
        self._last_poll_s: float | None = None
        self._closed = threading.Event()
        self._old_handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> StopRequestWatcher:
        if threading.current_thread() is threading.main_thread():
            for number in _SIGNALS:
                handler = signal.signal(number, self._handle_signal)
                # `handler` is None if it was installed outside Python, and then cannot be restored.
                self._old_handlers[number] = signal.SIG_DFL if handler is None else handler
        if self._stop_file:
            # A stat on a shared file system can take seconds, so the training loop makes none.
            threading.Thread(target=self._watch_stop_file, name="stop file", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        if threading.current_thread() is not threading.main_thread():
            return  # the watchdog is ending the process, and only the main thread can set handlers
        for number, handler in self._old_handlers.items():
            signal.signal(number, handler)
        self._old_handlers.clear()

    def poll_stop_reason(self, save_s: float, late: int = 0) -> int:
        """Check whether a signal, the time limit or a STOP file asks this rank to stop training.

        Returns the code of the most urgent reason, or NONE. Call it once per step. `save_s` is the
        longest checkpoint write in seconds, and `late` the number of extra steps until all ranks
        agree; see the deadline rule in the module's docstring.
        """
        now = self._clock()
        if self._last_poll_s is not None and not profile_marks.distorts_times:
            self._poll_s = max(self._poll_s, now - self._last_poll_s)
        self._last_poll_s = now
        if math.isfinite(end_s := self.job_end_time_s):
            total_s = max(end_s - self._start_s, 0.0)
            spare_s = end_s - now - walltime_safety_margin_s(save_s, self._poll_s, total_s, late)
            is_unconfirmed = end_s == self._slurm_end_s and end_s != self._queried_end_s
            if is_unconfirmed and spare_s <= _QUERY_AHEAD_S:
                self._queried_end_s = end_s
                threading.Thread(
                    target=self._refresh_slurm_end_time, name="query SLURM", daemon=True
                ).start()
            if spare_s <= 0:
                self._reason = max(self._reason, DEADLINE)
        if self._stop_file_seen:
            self._reason = max(self._reason, STOP_FILE)
        return max(self._reason, self._signaled)

    def must_checkpoint_now(self, save_s: float) -> bool:
        """Return True if the job's time limit is so near that a checkpoint must start now.

        That is when half of the safety reserve before the limit has been used up.
        """
        total_s = max(self.job_end_time_s - self._start_s, 0.0)
        needed_s = save_s + 2 * self._poll_s
        limit_s = (needed_s + walltime_safety_margin_s(save_s, self._poll_s, total_s)) / 2
        return self.job_end_time_s - self._clock() <= limit_s

    @property
    def job_end_time_s(self) -> float:
        """The earliest known end of the job, in seconds since the epoch; inf without a limit."""
        return min(self._walltime_end_s, self._slurm_end_s)

    @property
    def pause_s(self) -> float:
        """The seconds since the loop last polled; 0 before its first poll."""
        return 0.0 if self._last_poll_s is None else self._clock() - self._last_poll_s

    @property
    def is_signaled(self) -> bool:
        """True if this rank has received a stop signal."""
        return self._signaled != NONE

    def _refresh_slurm_end_time(self) -> None:
        from hpctrain.runs.schedulers.slurm import (
            SlurmScheduler,  # `import hpctrain` loads this file
        )

        with suppress(BackendError):  # then the end time from the job's start stays valid
            self._slurm_end_s = self._clock() + SlurmScheduler().get_time_left_s(self._job)

    def _watch_stop_file(self) -> None:
        assert self._stop_file is not None
        while not os.path.exists(self._stop_file):
            if self._closed.wait(_FILE_POLL_S):
                return
            self._on_file_poll(self.job_end_time_s - self._clock())
        self._stop_file_seen = True
        while not self._closed.wait(_FILE_POLL_S):
            with suppress(OSError):
                if self._stop_file.is_file() and self._stop_file.read_bytes() == b"force":
                    self._on_force()
                    return

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        global _early_signal
        code = _SIGNALS[signal.Signals(number)]
        if code == INT and self._signaled == INT:  # a second Ctrl-C kills
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGINT)
        self._signaled = max(self._signaled, code)
        if code != INT:  # later runs of the same script must stop too
            _early_signal = code


def _find_displaced_handlers() -> dict[int, Any]:
    """Return the earlier handler of each signal that a `StopRequestWatcher` handles now."""
    displaced: dict[int, Any] = {}
    for number in _SIGNALS:
        handler = signal.getsignal(number)
        # Watchers may be nested, and each knows the handler that it has replaced.
        while isinstance(watcher := getattr(handler, "__self__", None), StopRequestWatcher):
            handler = watcher._old_handlers.get(number, signal.SIG_DFL)
            displaced[number] = handler
    return displaced


restore_handlers_in_children(_find_displaced_handlers)
