"""Records the exit code of a script, which Python does not pass to atexit handlers."""

from __future__ import annotations

import builtins
import gc
import sys
import threading
from typing import NoReturn

from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.failure_detection.failure_reports import record_exit, record_exit_code
from hpctrain.transport.failure_detection.failure_reports import (
    recorded_exit_code as recorded_exit_code,
)


class _ExitCodeRecorder:
    """Records the code of a `SystemExit`, and clears it again if the script catches the exception.

    The recorder is stored in the exception and freed with it. A caught exception is freed while the
    script is running. An uncaught one is freed only when no Python frame is left.
    """

    def __init__(self, error: SystemExit) -> None:
        self.code = exit_code_for_exception(error)
        record_exit(error)

    def __del__(self) -> None:
        if sys.is_finalizing() or recorded_exit_code() != self.code:
            return
        # If the script's code is still running, it has caught the exception.
        if sys._getframe().f_back is not None and threading.main_thread().is_alive():
            record_exit_code(0)


def patch_exit_to_record_code() -> None:
    """Wrap `sys.exit`, `exit` and `quit` so that their exit code is recorded.

    `import hpctrain` calls it, because `sys.exit(main())` looks up the function before it trains.
    `hpctrain run` also sees a plain `raise SystemExit`; otherwise see `record_system_exit`.
    """
    for module, name in ((sys, "exit"), (builtins, "exit"), (builtins, "quit")):
        # `python -S` does not define `exit` and `quit`.
        if hasattr(module, name):
            setattr(module, name, _exit_and_record)


def record_system_exit() -> None:
    """Record the exit code of a `SystemExit` that is propagating out of the training loop.

    The loop's generator must call this when Python closes it during unwinding. The exception cannot
    be found any more once the atexit handlers run.
    """
    # Find the script's frame, which is the first caller outside this package.
    frame = sys._getframe(1)
    package = __name__.partition(".")[0]
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] == package:
        frame = frame.f_back
    for obj in gc.get_objects():
        if issubclass(type(obj), SystemExit):
            trace = obj.__traceback__  # None before Python 3.12 while it propagates
            if trace is None or trace.tb_frame is frame:
                attach_exit_code_recorder(obj)


def _exit_and_record(code: object = None) -> NoReturn:
    """Raise `SystemExit` like `sys.exit`, and record its code."""
    # No local variable may hold the exception: with its traceback that would be a cycle.
    raise attach_exit_code_recorder(SystemExit() if code is None else SystemExit(code))


def attach_exit_code_recorder(error: SystemExit) -> SystemExit:
    """Make a `SystemExit` of the main thread record its exit code for atexit handlers.

    Returns the same exception.
    """
    on_main_thread = threading.current_thread() is threading.main_thread()
    if on_main_thread and "_hpctrain_marker" not in vars(error):
        vars(error)["_hpctrain_marker"] = _ExitCodeRecorder(error)
    return error
