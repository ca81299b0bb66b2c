"""Until MPI starts nobody watches a rank: where files do not answer, it says so, and ends."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from hpctrain.errors import EXIT_CANNOT_WRITE
from hpctrain.runs.io_timeout import LONGEST_S, SAYS_AFTER_S

_timers: list[threading.Timer] = []


def begin(say: Callable[[str], None], after_s: float = SAYS_AFTER_S) -> None:
    """Local. From here to `over` this process imports, and looks at what the command names.

    After an hour it ends with code 73.

    Args:
        say: Takes a sentence.
        after_s: When it is told that this takes long.
    """

    def give_up() -> None:
        say("gave up after an hour: a file system does not answer. Run the same command again")
        os._exit(EXIT_CANNOT_WRITE)

    slow = (
        "still starting: the processors are busy, or the file system of the program, or of a file "
        "or folder that the command names, is slow or does not answer"
    )
    for seconds, act in ((after_s, lambda: say(slow)), (LONGEST_S, give_up)):
        timer = threading.Timer(seconds, act)
        timer.daemon = True
        timer.start()
        _timers.append(timer)


def over() -> None:
    """Local. MPI starts now, or the command has ended."""
    while _timers:
        _timers.pop().cancel()
