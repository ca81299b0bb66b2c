"""Waits for a file system that have an end, and that say after 10 s what they wait for."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hpctrain.errors import WriteError

log = logging.getLogger(__name__)

SAYS_AFTER_S = 10.0
LONGEST_S = 3600.0
"""What a file system has not taken after so long is given up."""

_under_way = [""]
"""What `told` was told, the last one last."""


def until(done: Callable[[float], bool], what: str) -> None:
    """Return when work on files is done. Local.

    Args:
        done: Waits for it, at most so many seconds; whether it is done.
        what: The work, such as "writing the checkpoint of step 500".

    Raises:
        WriteError: it is not done after an hour.
    """
    if done(SAYS_AFTER_S):
        return
    log.warning("still %s", what)
    if not done(LONGEST_S - SAYS_AFTER_S):
        raise WriteError(
            f"{what}: not done after {LONGEST_S / 60:.0f} minutes, the file system does not answer."
            " Once it does, run the same command again with --resume auto"
        )


@contextmanager
def told(what: str) -> Iterator[None]:
    """Say after 10 s what a block or a function does, such as "reading the data". Local.

    On rank 0 to people, on the others to their logs: where one node hangs, its log says in what.
    The watchdog ends what hangs before the first step, and names it so.
    """
    timer = threading.Timer(SAYS_AFTER_S, log.warning, ("still %s", what))
    timer.daemon = True
    timer.start()
    _under_way.append(what)
    try:
        yield
    finally:
        _under_way.remove(what)
        timer.cancel()


def doing() -> str:
    """What `told` says of this process at present, "" where nothing. Local."""
    return _under_way[-1]


def ended(thread: threading.Thread) -> Callable[[float], bool]:
    """For `until`: whether a thread has ended. Local."""

    def done(within_s: float) -> bool:
        thread.join(within_s)
        return not thread.is_alive()

    return done
