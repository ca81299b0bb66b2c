"""Waits for non-blocking communication without occupying a core.

MPI's blocking calls spin. That takes the core from the backward pass, from data loading workers or
from another rank, so hpctrain polls instead, and sleeps between polls. Each pause is a fraction of
the time waited so far, which keeps the added delay small beside the wait itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable

SPIN_S = 3e-4
"""Seconds of polling without a pause; most small messages arrive within them."""
_PAUSE_FRACTION = 1 / 8
_MAX_PAUSE_S = 2e-3
"""The longest pause. The socket buffers of a slow link do not run empty during it."""


def pause_after(waited_s: float, rounds: int = 1) -> float:
    """Return the seconds to sleep before the next poll. Local, pure.

    Args:
        waited_s: The time since the wait began, or since it last made progress.
        rounds: The number of consecutive messages in the operation. Each may wait for a sleeping
            rank, so the pause is divided among them.
    """
    return 0.0 if waited_s < SPIN_S else min(waited_s * _PAUSE_FRACTION, _MAX_PAUSE_S) / rounds


def poll_until(is_done: Callable[[], bool], rounds: int = 1) -> None:
    """Call `is_done` until it returns True, with the pauses of `pause_after`. Local."""
    began_s = time.perf_counter()
    while not is_done():
        if pause_s := pause_after(time.perf_counter() - began_s, rounds):
            time.sleep(pause_s)
