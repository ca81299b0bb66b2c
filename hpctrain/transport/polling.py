"""Waits for non-blocking communication without occupying a core.

MPI's blocking calls spin. That takes the core from the backward pass, from data loading workers or
from another rank, so hpctrain polls instead, and sleeps between polls. Each pause is a fraction of
the time waited so far, which keeps the added delay small beside the wait itself.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

SPIN_S = 3e-4
"""Seconds of polling without a pause; most small messages arrive within them."""
_PAUSE_FRACTION = 1 / 8
_MAX_PAUSE_S = 2e-3
"""The longest pause. The socket buffers of a slow link do not run empty during it."""
_MAX_TRANSFER_PAUSE_S = 16e-3
"""The longest pause of a `TransferPacer`, which only a link that is slow throughout reaches."""


def pause_after(waited_s: float, rounds: int = 1) -> float:
    """Return the seconds to sleep before the next poll. Pure.

    Args:
        waited_s: The time since the wait began, or since it last made progress.
        rounds: The number of consecutive messages in the operation. Each may wait for a sleeping
            rank, so the pause is divided among them.
    """
    if waited_s < SPIN_S:
        return 0.0
    return min(waited_s * _PAUSE_FRACTION, _MAX_PAUSE_S) / rounds


def poll_until(is_done: Callable[[], bool], rounds: int = 1) -> None:
    """Call `is_done` until it returns True, with the pauses of `pause_after`."""
    began_s = time.perf_counter()
    while not is_done():
        if pause_s := pause_after(time.perf_counter() - began_s, rounds):
            time.sleep(pause_s)


class TransferPacer:
    """Polls for a series of large messages at a pace that follows the earlier waits.

    On a slow link all such waits are long, so spinning and short pauses at the start of each would
    only cost processor time. The pauses are long until shortly before the message is expected, and
    short from then on, because in a ring every delay leaves a link idle. The shorter of the last
    two waits counts, so that a single wait for a late rank does not delay the next message.
    """

    def __init__(self) -> None:
        self._waits_s = deque([0.0, 0.0], maxlen=2)

    def poll_until(self, is_done: Callable[[], bool]) -> None:
        """Call `is_done` until it returns True."""
        if is_done():
            return
        began_s = time.perf_counter()
        expected_s = min(self._waits_s)
        long_s = 0.0
        if expected_s > SPIN_S:
            long_s = min(expected_s * _PAUSE_FRACTION, _MAX_TRANSFER_PAUSE_S)
        short_s = long_s * _PAUSE_FRACTION
        due_s = began_s + expected_s - long_s
        while True:
            early_s = due_s - time.perf_counter()
            pause_if_early_s = min(early_s, long_s)
            # Once the message is overdue, the pauses grow half as fast as in `poll_until`.
            pause_if_overdue_s = pause_after(-early_s / 2)
            pause_s = max(short_s, pause_if_early_s, pause_if_overdue_s)
            if pause_s:
                time.sleep(pause_s)
            if is_done():
                break
        self._waits_s.append(time.perf_counter() - began_s)
