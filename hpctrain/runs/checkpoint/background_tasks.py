"""Background tasks whose progress the ranks agree on through an existing max all-reduce.

Tasks have the same numbers on all ranks, and at most one runs at a time. Each rank contributes two
values: its last finished task and its last failed one. Both only move forward, so a maximum over
the ranks that arrives late can delay a decision but never make it wrong.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
from collections.abc import Callable

from hpctrain.runs.checkpoint.atomic_io import error_number, reason
from hpctrain.runs.io_timeout import ended, until

log = logging.getLogger(__name__)

DIVERGED = errno.EDOM
"""The errno with which a task reports that the state contains inf or NaN."""

_RANKS = 1 << 24
_ERRORS = 1 << 8


class Jobs:
    """Runs one rank's background tasks in turn, and encodes their progress for an all-reduce."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.job = 0
        """The number of the most recently started task."""
        self.problem = ""
        """The error message of this rank's last failed task."""
        self._thread: threading.Thread | None = None
        self._done = 0
        self._failed = 0

    def begin(self, name: str, work: Callable[[], None] | None) -> None:
        """Start the next task in a thread. `work` is None if this rank has no part in it. Local."""
        self.job += 1
        self._thread = None
        if work is None:
            self._done = self.job
            return
        # Daemon: a run that dies of an error must not wait for a slow disk.
        self._thread = threading.Thread(target=self._run, args=(name, work), name=name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # Python 3.12 starts no thread for a checkpoint at exit
            self._thread = None
            self._run(name, work)

    def join(self) -> None:
        """Block until this rank's part of the current task has finished. Local.

        Raises:
            WriteError: The task has not finished within the I/O timeout.
        """
        if self._thread:
            until(ended(self._thread), self._thread.name)

    def numbers(self) -> tuple[float, float]:
        """Return this rank's encoded (progress, failure) values for a max all-reduce. Local.

        Progress is negated, so that the maximum is that of the slowest rank.
        """
        done = self._done  # read first: a task records its failure before its end
        return float(-done), float(self._failed)

    def ended(self, progress: float) -> bool:
        """Return True if the all-reduced progress shows the task finished on every rank. Local."""
        return -int(progress) >= self.job

    def failure(self, failed: float) -> str:
        """Decode the all-reduced failure value to "rank N: reason", or "" if no rank failed. Local.

        Only a failure of the current task counts.
        """
        rest, rank = divmod(int(failed), _RANKS)
        task_id, number = divmod(rest, _ERRORS)
        if task_id != self.job:
            return ""
        if rank == self.rank:
            return f"rank {rank}: {self.problem}"
        return f"rank {rank}: {os.strerror(number) if number else 'see its log'}"

    def error_number(self, failed: float) -> int:
        """Decode the all-reduced failure value to the current task's errno, or 0 if none. Local."""
        task_id, number = divmod(int(failed) // _RANKS, _ERRORS)
        return number if task_id == self.job else 0

    def _run(self, name: str, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # every failure must reach the training loop
            if error_number(error) != DIVERGED:
                log.exception("%s failed", name)
            self.problem = reason(error)
            number = min(error_number(error), _ERRORS - 1)
            # The value is all-reduced as float64, whose 53 bits allow a million tasks.
            self._failed = (self.job * _ERRORS + number) * _RANKS + self.rank
        self._done = self.job
