"""A background thread for rank 0's file writes, so that no step waits for a slow file system."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.io_timeout import make_timed_join, wait_for_io

log = logging.getLogger(__name__)

Task = Callable[[], None]
_ACTIVITY = "writing the metrics and status files"
_PAUSE_S = 0.1
"""Tasks gather for this long after a write, because each takes the GIL from the training loop."""

Submit = Callable[[Task], None]
"""A function that schedules a write task, in a background thread or immediately."""


def no_op() -> None:
    """Do nothing. It is the default callback for file writers that have no folder lock to check."""


def run_synchronously(work: Task) -> None:
    """Run a file-writing function right away in the calling thread.

    It is the default where no `BackgroundFileWriter` thread is used.
    """
    work()


class BackgroundFileWriter:
    """Runs file writes in a background thread, so that training never waits for the file system.

    Tasks run one at a time, in the order of submission.

    A task is a function that writes everything its owner has pending. If it is submitted again
    before it starts, it runs once. So the queue is bounded by the number of such functions, and
    each of them bounds its own buffer. Use it as a context manager: leaving the block waits for all
    tasks.

    Args:
        check_lease: Called before each task. If it raises, nothing may be written, so the task is
            skipped until it is submitted again.
    """

    def __init__(self, check_lease: Task) -> None:
        self._check_lease = check_lease
        self._queue: dict[Task, None] = {}  # an ordered set
        self._n_submitted = 0
        """The number of submissions so far. `_n_finished` counts those that are complete."""
        self._n_finished = 0
        self._n_awaited = 0
        self._closing = False
        self._error: Exception | None = None
        self._warned = False
        self._condition = threading.Condition()
        self._is_pausing = False
        # The thread is a daemon, because a run that dies of an error must not wait for a slow disk.
        self._thread = threading.Thread(target=self._worker_loop, name="writer", daemon=True)

    def submit(self, task: Task) -> None:
        """Queue a write task without waiting for any file I/O. It is thread-safe.

        Raises:
            Exception: The exception of an earlier task.
        """
        with self._condition:
            # Waking a pausing worker would only take the GIL from the training loop.
            if not self._queue and not self._is_pausing:
                self._condition.notify_all()
            self._queue[task] = None
            self._n_submitted += 1
        self._raise_if_failed()

    def wait_for_tasks(self) -> None:
        """Block until all queued file writes have run. Not for the worker thread.

        Raises:
            Exception: The exception of a task.
            WriteError: The file system does not respond.
        """
        n_submitted = self._n_submitted

        def done(timeout_s: float) -> bool:
            with self._condition:
                self._n_awaited = max(self._n_awaited, n_submitted)
                self._condition.notify_all()
                return self._condition.wait_for(lambda: self._n_finished >= n_submitted, timeout_s)

        wait_for_io(done, _ACTIVITY)
        self._raise_if_failed()

    def __enter__(self) -> BackgroundFileWriter:
        self._thread.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._condition:
            self._closing = True
            self._condition.notify_all()
        wait_for_io(make_timed_join(self._thread), _ACTIVITY)
        if self._error is not error:  # otherwise it is being raised already
            self._raise_if_failed()

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error

    def _worker_loop(self) -> None:
        while True:
            with self._condition:
                self._condition.wait_for(lambda: self._queue or self._closing)
                if not self._queue:
                    return
                tasks = self._queue
                self._queue = {}
                n_submitted = self._n_submitted
            for task in tasks:
                self._run_task(task)
            with self._condition:
                self._n_finished = n_submitted
                self._condition.notify_all()
                self._is_pausing = True
                self._condition.wait_for(self._is_awaited, _PAUSE_S)
                self._is_pausing = False

    def _is_awaited(self) -> bool:
        return self._closing or self._n_awaited > self._n_finished

    def _run_task(self, task: Task) -> None:
        try:
            self._check_lease()
        except OSError as error:
            if not self._warned:
                log.warning("the lease is not renewed: %s; writes wait", format_os_error(error))
            self._warned = True
            return
        except Exception as error:  # raised again in the training loop
            self._error = error
            return
        try:
            task()
        except Exception as error:  # raised again in the training loop
            self._error = self._error or error
