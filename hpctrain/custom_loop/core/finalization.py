"""Handles a script's own calls of `MPI.Finalize` and `hvd.shutdown`.

Such a call ends the training, which needs MPI, but it comes before the script's exit code is known.
It is therefore postponed in two cases:

- An exception is being handled. Python does not tell whether it will propagate, and a rank that
  joined the others now would hide its error for as long as they train. If the calling code catches
  the exception, the call takes place after that `except` block. Otherwise the script ends as it
  does without the call.
- The training has ended, but its final checkpoint is withheld. MPI then stays until the exit, so
  that rank 0 learns the exit codes of all ranks.

`hvd.shutdown` ends the training too, but is not postponed unless it would finalize MPI.
"""

from __future__ import annotations

import atexit
import os
import sys
import traceback
from collections.abc import Callable, Iterable
from functools import cache, partial
from types import ModuleType
from typing import Any, Protocol

from hpctrain.custom_loop.core import exit_code_tracking
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED
from hpctrain.transport.failure_detection.abort import AbortAllRanksGuard
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.failure_detection.failure_reports import record_exit_code

_ORDERLY_EXITS = (EXIT_COMPLETE, EXIT_STOPPED)


class _Training(Protocol):
    """Describes `SharedTrainingServices`."""

    def join_before_finalize(self) -> bool: ...
    def complete_at_exit(self) -> None: ...


class Finalization:
    """Decides when the script's calls that finalize MPI take place.

    Args:
        guard: Aborts all ranks.
        is_finalized: Returns True once MPI has been finalized.
        is_horovods: True if Horovod has initialized MPI, and so would finalize it.
    """

    def __init__(
        self,
        guard: AbortAllRanksGuard,
        is_finalized: Callable[[], bool],
        *,
        is_horovods: bool = True,
    ) -> None:
        self.training: _Training | None = None
        """The training that must end before MPI does."""
        self._guard = guard
        self._is_finalized = is_finalized
        self._originals: dict[tuple[ModuleType, str], Callable[[], None]] = {}
        self._postponed: list[tuple[ModuleType, str]] = []
        self._pid = os.getpid()
        self._is_horovods = is_horovods
        self._os_exits: dict[str, Callable[..., Any]] = {}
        """The functions that end a process without its exit handlers, while they are replaced."""

    def intercept(self, functions: Iterable[tuple[ModuleType, str]]) -> None:
        """Replace functions, given by module and name, unless they are replaced already. Local."""
        for module, name in functions:
            if (module, name) not in self._originals:
                function = getattr(module, name)
                self._originals[module, name] = function
                setattr(module, name, partial(self._request, module, name, function))

    def finish_at_exit(self) -> None:
        """Complete the run and make the postponed calls, after all ranks have ended. Collective."""
        if self._postponed:
            self._guard.abort_after_missed_exception()
        try:
            if self.training:
                self.training.complete_at_exit()
        except Exception as error:
            self._guard.abort_with_exception(error)  # Python would exit with code 0
        self._make_postponed_calls()
        for module, name in list(self._originals):
            setattr(module, name, self._originals.pop((module, name)))

    def _request(self, module: ModuleType, name: str, function: Callable[[], None]) -> None:
        if os.getpid() != self._pid:  # a forked child, which is no rank
            return
        if (module, name) not in self._originals:  # the script has kept the replacement
            function()
            return
        if (module, name) not in self._postponed:
            self._postponed.append((module, name))
        for exit_name in {"_exit", "execv", "execve"} - self._os_exits.keys():
            self._os_exits[exit_name] = original = getattr(os, exit_name)
            setattr(os, exit_name, partial(self._exit_without_handlers, exit_name, original))
        self._finalize_unless_failing()
        if name == "shutdown" and not self._is_horovods and (module, name) in self._postponed:
            self._make_call(module, name)

    def _finalize_unless_failing(self) -> None:
        """End the training and make the calls, unless the script may be failing. Collective."""
        error = sys.exc_info()[1]
        is_orderly = isinstance(error, SystemExit) and (
            exit_code_for_exception(error) in _ORDERLY_EXITS
        )
        if error is not None and not is_orderly:
            vars(error)["_hpctrain_finalization"] = _CallWhenCaught(error, self._after_except_block)
            return
        # In an atexit handler, only the records tell how the script has ended.
        self._guard.abort_after_missed_exception()
        if exit_code_tracking.recorded_exit_code() not in _ORDERLY_EXITS:
            return
        is_withheld = self.training is not None and self.training.join_before_finalize()
        if not is_withheld:
            self._make_postponed_calls()

    def _after_except_block(self) -> None:
        try:
            if self._os_exits:
                self._finalize_unless_failing()
        except BaseException as error:  # Python ignores the exceptions of a destructor
            self._guard.abort_with_exception(error)

    def _make_postponed_calls(self) -> None:
        while self._os_exits:
            setattr(os, *self._os_exits.popitem())
        while self._postponed:
            self._make_call(*self._postponed[0])

    def _make_call(self, module: ModuleType, name: str) -> None:
        self._postponed.remove((module, name))
        function = self._originals.pop((module, name))
        setattr(module, name, function)
        # `hvd.shutdown` may have finalized MPI, which the script could not see yet.
        if not self._is_finalized():
            function()

    def _exit_without_handlers(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> None:
        """Replace `os._exit` and `os.exec*`, which would leave the run and MPI unfinished."""
        is_pending = bool(self._os_exits) and os.getpid() == self._pid
        if is_pending and isinstance(sys.exc_info()[1], Exception):
            traceback.print_exc()  # a `finally` block would hide the error
        if is_pending and (name != "_exit" or [*args, *kwargs.values()] == [EXIT_COMPLETE]):
            record_exit_code(EXIT_COMPLETE)
            if self.training:
                self.training.join_before_finalize()
            self._guard.wait_for_others_at_exit()
            self.finish_at_exit()
        function(*args, **kwargs)

    def leave_forked_child(self) -> None:
        """End a child that has inherited a postponed call, before mpi4py can finalize MPI in it."""
        if self._postponed and os.getpid() != self._pid:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(exit_code_tracking.recorded_exit_code())


class _CallWhenCaught:
    """Calls a function when the frame that is handling an exception has finished with it.

    It is stored in the exception and freed with it. An exception that propagates, or that the
    script keeps, is freed elsewhere or never, and the function is then not called.
    """

    def __init__(self, error: BaseException, callback: Callable[[], None]) -> None:
        trace = error.__traceback__  # a traceback begins at the frame that handles the exception
        self._handler = trace.tb_frame.f_code if trace else None
        self._callback = callback

    def __del__(self) -> None:
        caller = sys._getframe().f_back
        if caller is not None and caller.f_code is self._handler:
            self._callback()


@cache
def get_finalization() -> Finalization:
    """Return the process's `Finalization`, and install it first. MPI must be running. Local."""
    from hpctrain.transport import mpi

    is_horovods = not mpi.MPI.Is_thread_main()  # Horovod initializes MPI in a thread of its own
    finalization = Finalization(
        mpi.get_abort_guard(), mpi.MPI.Is_finalized, is_horovods=is_horovods
    )
    finalization.intercept(mpi.find_finalizing_functions())
    atexit.register(finalization.leave_forked_child)
    mpi.call_after_all_ranks_end(finalization.finish_at_exit)
    return finalization
