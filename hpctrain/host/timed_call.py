"""Calls a function that may hang on a file system, and stops waiting for it after a timeout."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from concurrent import futures
from contextlib import suppress
from typing import TypeVar

_Result = TypeVar("_Result")


def call_with_timeout(access: Callable[[], _Result], timeout_s: float) -> _Result:
    """Return the result of `access`, or raise its exception.

    Raises:
        TimeoutError: It has not returned in time. Its thread is left behind.
    """
    result: futures.Future[_Result] = futures.Future()

    def run() -> None:
        try:
            result.set_result(access())
        except Exception as error:
            result.set_exception(error)

    try:
        threading.Thread(target=run, name="timed call", daemon=True).start()
    except RuntimeError:  # Python 3.12 starts no thread during its exit
        run()
    if not futures.wait([result], timeout_s).done:
        reason = f"its file system has not answered for {timeout_s:g} s"
        raise TimeoutError(errno.ETIMEDOUT, reason)
    return result.result()


def try_with_timeout(access: Callable[[], object], timeout_s: float) -> None:
    """Call `access` for a process that is ending, which must end whatever becomes of the call."""
    with suppress(Exception):
        call_with_timeout(access, timeout_s)
