"""Timeouts for file I/O, and warnings that name an operation which takes longer than 10 s."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hpctrain.errors import WriteTimeoutError
from hpctrain.transport.failure_detection.compilation import last_compiled_at_s

log = logging.getLogger(__name__)

WARN_AFTER_S = 10.0
IO_TIMEOUT_S = 3600.0
"""Seconds after which an unfinished file operation is treated as failed."""

_activities = [""]
"""The descriptions of the open `warn_if_slow` blocks, the most recent last."""


def wait_for_io(wait: Callable[[float], bool], activity: str) -> None:
    """Block until a file operation finishes. Log a warning after 10 s, and fail after 1 h.

    Args:
        wait: Waits for at most the given seconds, and returns True if the operation has finished.
        activity: A description such as "writing the checkpoint of step 500".

    Raises:
        WriteTimeoutError: The operation has not finished after an hour.
    """
    if wait(WARN_AFTER_S):
        return
    log.warning("still %s", activity)
    if not wait(IO_TIMEOUT_S - WARN_AFTER_S):
        raise WriteTimeoutError(
            f"{activity}: not done after {IO_TIMEOUT_S / 60:.0f} minutes, the file system does not "
            "answer. Once it does, run the same command again with --resume auto"
        )


@contextmanager
def warn_if_slow(activity: str) -> Iterator[None]:
    """Log "still ACTIVITY" if the enclosed block or decorated function takes over 10 s.

    `activity` is a phrase such as "reading the data". Rank 0 also prints the warning; the other
    ranks only log it, so the log of a hanging node shows where it hangs. If the watchdog aborts a
    hang before the first step, it uses the same phrase.
    """
    has_ended = threading.Event()
    threading.Thread(target=_warn_unless_ended, args=(activity, has_ended), daemon=True).start()
    _activities.append(activity)
    try:
        yield
    finally:
        _activities.remove(activity)
        has_ended.set()


def _warn_unless_ended(activity: str, has_ended: threading.Event) -> None:
    """Warn once about a slow activity, but not while kernels are compiled, which says so itself."""
    began_s = time.monotonic()
    while not has_ended.wait(WARN_AFTER_S):
        compiled_at_s = last_compiled_at_s()
        if time.monotonic() - compiled_at_s >= WARN_AFTER_S:
            # If this rank has loaded a kernel, another node may have had to compile it.
            other_cause = ", or waiting for a node that compiles" if compiled_at_s > began_s else ""
            log.warning("still %s", activity + other_cause)
            return


def current_slow_operation() -> str:
    """Return the name of the slow operation in progress, for timeout messages.

    This is the description of the most recent open `warn_if_slow` block, or "" if there is none.
    """
    return _activities[-1]


def make_timed_join(thread: threading.Thread) -> Callable[[float], bool]:
    """Return a function that joins `thread` with a timeout and reports whether it ended."""

    def wait(timeout_s: float) -> bool:
        thread.join(timeout_s)
        return not thread.is_alive()

    return wait
