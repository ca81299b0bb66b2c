"""Brings a rank to its job's time limit, so that no test has to train within a short one."""

from __future__ import annotations

import signal
import time

LEFT_S = 45.0
"""Less than the reserve of a job of ten minutes or more, so that the run must stop."""


def skip_to_time_limit(limit_s: float) -> None:
    """Set the clock of this rank's run to `LEFT_S` before `limit_s` after the process's start."""
    watcher = signal.getsignal(signal.SIGUSR1).__self__
    skipped_s = watcher._start_s + limit_s - LEFT_S - time.time()
    watcher._clock = lambda: time.time() + skipped_s
    watcher._last_poll_s = None  # or the skipped time would count as one very long step
