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
from concurrent.futures import Future
from typing import TypeVar

from hpctrain.runs.checkpoint.atomic_io import format_os_error, get_errno
from hpctrain.runs.io_timeout import make_timed_join, wait_for_io

log = logging.getLogger(__name__)

NON_FINITE_ERRNO = errno.EDOM
"""The errno with which a task reports that the state contains inf or NaN."""

# A failure code packs a task's number, an errno and a rank into one integer, with these bases.
_MAX_RANKS = 1 << 24
_MAX_ERRNO = 1 << 8
_T = TypeVar("_T")


def run_in_background(work: Callable[[], _T]) -> Future[_T]:
    """Call a function in another thread. Unlike a thread pool, this works at exit."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    start_or_run("helping with a checkpoint", run)
    return future


def start_or_run(name: str, work: Callable[[], None]) -> threading.Thread | None:
    """Start `work` in a thread and return it; if none can start, do it now and return None."""
    # The thread is a daemon, because a run that dies of an error must not wait for a slow disk.
    thread = threading.Thread(target=work, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        # The thread limit is reached, or Python 3.12 is exiting.
        work()
        return None
    return thread


class CheckpointTaskRunner:
    """Runs a rank's checkpoint I/O tasks in a background thread, one at a time.

    Completion and failure are encoded as two floats, so that a max all-reduce tells every rank
    whether all have finished or one has failed.
    """

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.task_id = 0
        """The number of the most recently started task."""
        self.last_error = ""
        """The error message of this rank's last failed task."""
        self._thread: threading.Thread | None = None
        self._last_finished = 0
        self._failure_code = 0

    def start_task(self, name: str, work: Callable[[], None] | None) -> None:
        """Start the next checkpoint I/O task in a background thread.

        All ranks call this, to keep their task numbers equal. A rank with nothing to do passes None
        as `work`.
        """
        self.task_id += 1
        self._thread = None
        if work is None:
            self._last_finished = self.task_id
            return
        self._thread = start_or_run(name, lambda: self._run_and_record_outcome(name, work))

    def wait_for_current_task(self) -> None:
        """Block until this rank's background checkpoint task has finished.

        Raises:
            WriteError: The task has not finished within the I/O timeout.
        """
        if self._thread:
            wait_for_io(make_timed_join(self._thread), self._thread.name)

    def status_for_allreduce(self) -> tuple[float, float]:
        """Encode this rank's last finished and last failed task as two floats.

        The caller all-reduces them with max, so that all ranks learn the state of the background
        work. The first value is negated, so that its maximum is that of the slowest rank.
        """
        # Read this before the failure code, since a task records a failure before it finishes.
        done = self._last_finished
        return float(-done), float(self._failure_code)

    def all_ranks_finished(self, progress: float) -> bool:
        """Return True if every rank has finished the current background task.

        `progress` is the max all-reduce of the ranks' negated numbers of their last finished task.
        """
        return -int(progress) >= self.task_id

    def describe_failure(self, failed: float) -> str:
        """Return "rank N: reason" if the current background task failed on a rank, else "".

        `failed` is the max all-reduce of the ranks' failure codes, which encode task, errno and
        rank.
        """
        rest, rank = divmod(int(failed), _MAX_RANKS)
        task_id, number = divmod(rest, _MAX_ERRNO)
        if task_id != self.task_id:
            return ""
        if rank == self.rank:
            return f"rank {rank}: {self.last_error}"
        return f"rank {rank}: {os.strerror(number) if number else 'see its log'}"

    def failure_errno(self, failed: float) -> int:
        """Return the errno with which the current background task failed on a rank, or 0.

        `failed` is the max all-reduce of the ranks' failure codes, which encode task, errno and
        rank.
        """
        task_id, number = divmod(int(failed) // _MAX_RANKS, _MAX_ERRNO)
        return number if task_id == self.task_id else 0

    def _run_and_record_outcome(self, name: str, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # every failure must reach the training loop
            if get_errno(error) != NON_FINITE_ERRNO:
                log.exception("%s failed", name)
            self.last_error = format_os_error(error)
            number = min(get_errno(error), _MAX_ERRNO - 1)
            # The value is all-reduced as float64, whose 53 bits allow a million tasks.
            self._failure_code = (self.task_id * _MAX_ERRNO + number) * _MAX_RANKS + self.rank
        self._last_finished = self.task_id
