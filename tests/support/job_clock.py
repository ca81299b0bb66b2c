"""A simulated clock for the watchdogs of a launched job, whatever the speed of the machine.

Time passes only while some rank waits for a `timer`, and all others wait for a timer or for a rank.
Starting and computing take no time at all, so a slow machine raises no false alarm. The watchdogs'
own threads advance the clock, because they would take any other thread's work for a sign of life.

A script calls `install()` before it trains. For a configured run, this module replaces `hpctrain`:

    mpirun -n 2 python -m tests.support.job_clock train run.toml
"""

from __future__ import annotations

import os
import sys
import threading
import time
from queue import SimpleQueue

import numpy as np

from hpctrain.custom_loop.core import watchdog as loop_watchdog
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.transport.failure_detection import thread_stacks, watchdog

FILE_VAR = "JOB_CLOCK"
"""Names an empty file for each job, through which its ranks share the time."""
_POLL_S = 0.01
_NEVER_S = float("inf")


class JobClock:
    """Replaces the `time` module and the stop event of this rank's watchdog."""

    def __init__(self) -> None:
        launch = detect_launcher_from_env()
        self._rank = launch.rank
        path = os.environ[FILE_VAR]
        os.truncate(path, 3 * launch.size * np.float64().nbytes)
        shared = np.memmap(path, np.float64, "r+", shape=(3, launch.size))
        # Each rank writes only its own column. The time is that of rank 0.
        self._now_s, self._next_beat_s, self._timer_end_s = shared
        self._timer: SimpleQueue | None = None
        self._inside = ""
        self._stopped = threading.Event()

    def monotonic(self) -> float:
        return float(self._now_s[0])

    def start_timer(self, seconds: float, inside: str) -> SimpleQueue:
        self._inside = inside
        self._timer_end_s[self._rank] = self.monotonic() + seconds
        self._timer = queue = SimpleQueue()
        if self.is_set():
            self._end_timer()
        return queue

    def wait(self, heartbeat_s: float) -> bool:
        """Wait for the next heartbeat, and return True if the watchdog is stopped instead."""
        if self._timer_end_s[self._rank] <= self.monotonic():
            self._end_timer()
        next_beat_s = self.monotonic() + heartbeat_s
        while self.monotonic() < next_beat_s and not self.is_set():
            time.sleep(_POLL_S)
            if self._is_main_thread_waiting():
                self._next_beat_s[self._rank] = next_beat_s
            if self._rank == 0 and self._timer_end_s.max() > self.monotonic():
                self._now_s[0] = self._next_beat_s.min()
        return self.is_set()

    def set(self) -> None:
        self._stopped.set()
        self._end_timer()

    def is_set(self) -> bool:
        return self._stopped.is_set()

    def _end_timer(self) -> None:
        queue, self._timer = self._timer, None
        if queue:
            queue.put(None)

    def _is_main_thread_waiting(self) -> bool:
        thread = threading.main_thread().ident
        if not self._timer:
            return thread_stacks.get_thread_wait_and_line(thread, uses_ddp=True)[0]
        stack = thread_stacks.get_all_thread_stacks()[thread]
        return not self._inside or any(frame.f_code.co_name == self._inside for frame in stack)


def install() -> JobClock:
    """Put the watchdog that this rank will create on the simulated clock."""
    clock = watchdog.time = loop_watchdog.time = JobClock()
    start_thread = watchdog.Watchdog._start_thread

    def start_on_clock(self: watchdog.Watchdog) -> None:
        self._stop = clock
        start_thread(self)

    watchdog.Watchdog._start_thread = start_on_clock
    return clock


def timer(seconds: float = _NEVER_S, *, inside: str = "") -> SimpleQueue:
    """Return a queue that gets an item after so many simulated seconds.

    `timer(5).get()` is one native call, so to a watchdog it looks like `time.sleep(5)`.

    Args:
        seconds: By default the item never comes, and the caller hangs.
        inside: For a caller that waits elsewhere, the name of the function in which it does.
    """
    return watchdog.time.start_timer(seconds, inside)


if __name__ == "__main__":
    from hpctrain.__main__ import main

    install()
    sys.exit(main())
