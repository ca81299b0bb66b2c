"""Keeps an error in a check from ending the training."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import ParamSpec, TypeVar

log = logging.getLogger(__name__)

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
_failed: set[object] = set()


def never_raises(check: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result | None]:
    """Make a check return None if it fails, and log its first error.

    Checks inspect user code and the interpreter's internals, so they can fail unexpectedly.
    """

    @functools.wraps(check)
    def guarded(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result | None:
        try:
            return check(*args, **kwargs)
        except Exception:
            if check not in _failed:
                _failed.add(check)
                log.warning("a check failed, so a warning may be missing", exc_info=True)
            return None

    return guarded
