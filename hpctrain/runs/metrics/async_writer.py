"""A background thread for rank 0's file writes, so that no step waits for a slow file system."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from hpctrain.runs.checkpoint.atomic_io import reason
from hpctrain.runs.io_timeout import ended, until

log = logging.getLogger(__name__)

Work = Callable[[], None]
_WHAT = "writing the metrics and status files"

Ask = Callable[[Work], None]
"""A function that schedules a write task, in a background thread or immediately."""


def at_once(work: Work) -> None:
    """Run a write task immediately; the fallback if there is no `BackgroundWriter`. Local."""
    work()


class Writer:
    """Runs write tasks in a background thread, one at a time, in the order of submission.

    A task is a function that writes everything its owner has pending. If it is submitted again
    before it starts, it runs once. So the queue is bounded by the number of such functions, and
    each of them bounds its own buffer. Use it as a context manager: leaving the block waits for all
    tasks.

    Args:
        check_lease: Called before each task. If it raises, nothing may be written, so the task is
            skipped until it is submitted again.
    """

    def __init__(self, hold: Work) -> None:
        self._hold = hold
        self._asked: dict[Work, None] = {}
        self._given = 0
        """The number of submissions so far. `_n_finished` counts those that are complete."""
        self._done = 0
        self._closing = False
        self._error: Exception | None = None
        self._warned = False
        self._changed = threading.Condition()
        # Daemon: a run that dies of an error must not wait for a slow disk.
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)

    def ask(self, task: Work) -> None:
        """Queue a write task without waiting for any file I/O. Local, any thread.

        Raises:
            Exception: The exception of an earlier task.
        """
        with self._changed:
            self._asked[task] = None
            self._given += 1
            self._changed.notify_all()
        self._tell()

    def wait(self) -> None:
        """Block until all tasks submitted so far have run. Local, any thread but the worker.

        Raises:
            Exception: The exception of a task.
            WriteError: The file system does not respond.
        """
        n_submitted = self._given

        def done(timeout_s: float) -> bool:
            with self._changed:
                return self._changed.wait_for(lambda: self._done >= n_submitted, timeout_s)

        until(done, _WHAT)
        self._tell()

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._changed:
            self._closing = True
            self._changed.notify_all()
        until(ended(self._thread), _WHAT)
        if self._error is not error:
            self._tell()

    def _tell(self) -> None:
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._asked or self._closing)
                if not self._asked:
                    return
                tasks, self._asked, n_submitted = self._asked, {}, self._given
            for task in tasks:
                self._do(task)
            with self._changed:
                self._done = n_submitted
                self._changed.notify_all()

    def _do(self, task: Work) -> None:
        try:
            self._hold()
        except OSError as error:
            if not self._warned:
                log.warning("the lease is not renewed: %s; writes are postponed", reason(error))
            self._warned = True
            return
        except Exception as error:  # raised again in the training loop
            self._error = error
            return
        try:
            task()
        except Exception as error:  # likewise
            self._error = self._error or error
