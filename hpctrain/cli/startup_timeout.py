"""Warns about a startup that hangs before MPI is initialized, and exits after an hour.

The usual cause is an unresponsive file system. No other watchdog runs at this stage.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from hpctrain.errors import EXIT_PROCESS_LOST
from hpctrain.runs.io_timeout import IO_TIMEOUT_S, WARN_AFTER_S

_timers: list[threading.Timer] = []


def arm_startup_timeout(warn: Callable[[str], None], after_s: float = WARN_AFTER_S) -> None:
    """Start timers that warn if the program's startup is slow, and exit with 71 after an hour.

    They cover the imports and the reading of the command's files, until `cancel_startup_timeout`.

    Args:
        warn: Prints a message.
        after_s: Seconds until the warning.
    """

    def give_up() -> None:
        warn("gave up after an hour: a file system does not answer. Run the same command again")
        os._exit(EXIT_PROCESS_LOST)

    slow_message = (
        "still starting: the processors are busy, or the file system of the program, or of a file "
        "or folder that the command names, is slow or does not answer"
    )
    for seconds, action in ((after_s, lambda: warn(slow_message)), (IO_TIMEOUT_S, give_up)):
        timer = threading.Timer(seconds, action)
        timer.daemon = True
        timer.start()
        _timers.append(timer)


def cancel_startup_timeout() -> None:
    """Cancel the timers for a hung startup, once MPI is about to start or a command ends."""
    while _timers:
        _timers.pop().cancel()
