"""Records when this process compiles kernels, so that no timer takes the pause for a stall."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager


class _Compilations:
    running: list[None] = []  # noqa: RUF012 - one element for each; appending is atomic
    ended_at_s = -math.inf


@contextmanager
def count_as_compiling() -> Iterator[None]:
    """Mark a block that compiles a kernel, loads it, or waits for a rank that compiles it."""
    _Compilations.running.append(None)
    try:
        yield
    finally:
        _Compilations.ended_at_s = time.monotonic()
        _Compilations.running.pop()


def last_compiled_at_s() -> float:
    """Return the `time.monotonic()` at which a thread was last in such a block, or -inf."""
    return time.monotonic() if _Compilations.running else _Compilations.ended_at_s
