"""Raises an error of rank 0 on all ranks, so that a script can catch it and go on."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import reduce
from typing import Any, TypeVar, cast

from hpctrain.errors import HpctrainError, RankZeroError, exception_text
from hpctrain.transport.communicator import Communicator

Result = TypeVar("Result")


def run_on_rank_zero(comm: Communicator, work: Callable[[], Result]) -> Result:
    """Run `work` on rank 0, and return its result or raise its error on all ranks. Collective.

    `work` must not communicate, and JSON must be able to hold its result.
    """
    outcome = None
    if comm.rank == 0:
        try:
            outcome = {"result": work()}
        except Exception as error:
            comm.broadcast_json(describe_error(error))
            raise
    received = comm.broadcast_json(outcome)
    if "result" not in received:
        raise copy_error(received)
    return cast("Result", received["result"])


def describe_error(error: Exception) -> dict[str, Any]:
    """Return what `copy_error` needs of an exception, as JSON values."""
    is_explained = isinstance(error, HpctrainError)
    return {
        "classes": [(kind.__module__, kind.__qualname__) for kind in type(error).__mro__],
        "message": exception_text(error),
        "traceback": "" if is_explained else "".join(traceback.format_exception(error)),
    }


def copy_error(description: dict[str, Any]) -> Exception:
    """Return an exception like the described one, of the nearest class that this rank has."""
    message = description["message"]
    error = Exception(message)
    for module, name in description["classes"]:
        # This rank may not have imported the class, or it may be local to a function.
        with suppress(KeyError, AttributeError, TypeError):
            kind: Any = reduce(getattr, name.split("."), sys.modules[module])
            error = kind.__new__(kind, message)  # its constructor may want other arguments
            error.args = (message,)
            break
    if description["traceback"]:
        # Any rank may be the one that prints the error before the job is aborted.
        error.__cause__ = RankZeroError(description["traceback"])
    return error
