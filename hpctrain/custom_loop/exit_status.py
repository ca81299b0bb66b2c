"""Finds the exit code with which a script is ending, which Python does not tell atexit handlers."""

from __future__ import annotations

import builtins
import gc
import sys
import threading
from typing import NoReturn

from hpctrain.transport.abort import exit_code_of

_noted: list[int] = []


class _Marker:
    """Notes the code of a `SystemExit`, and withdraws it if the script catches the exception.

    The marker lives in the exception. One that was caught is freed while the script is running. One
    that ends the script is freed by the interpreter, when no Python frame is left, or even later.
    """

    def __init__(self, leaving: SystemExit) -> None:
        self.code = exit_code_of(leaving)
        _noted[:] = [self.code]

    def __del__(self) -> None:
        if sys.is_finalizing() or _noted != [self.code]:
            return
        if sys._getframe().f_back is not None and threading.main_thread().is_alive():
            _noted[:] = [0]


def watch() -> None:
    """Note from now on the codes that `sys.exit`, `exit` and `quit` are called with. Local.

    A script's own `raise SystemExit` is seen where it leaves a loop (`note_raised`).
    """
    if _noted:
        return
    _noted.append(0)
    sys.exit = _exit
    for name in ("exit", "quit"):
        if hasattr(builtins, name):  # not under `python -S`
            setattr(builtins, name, _exit)


def note_raised() -> None:
    """Note the `SystemExit` that a script has raised inside the loop that is being left. Local.

    To be called by the loop's generator, which Python closes while the exception passes: later it
    is gone, and nobody who runs at the end can ask for it.
    """
    frame = sys._getframe(1)
    own = __name__.partition(".")[0]
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] == own:
        frame = frame.f_back
    for one in gc.get_objects():
        if issubclass(type(one), SystemExit):
            trace = one.__traceback__  # None: Python before 3.12 keeps it apart while it passes
            if trace is None or trace.tb_frame is frame:
                _marked(one)


def noted() -> int:
    """Return the code of the exit that is under way, or 0. Local."""
    return _noted[-1] if _noted else 0


def _exit(code: object = None) -> NoReturn:
    # No local variable may hold the exception: with its traceback that would be a cycle.
    raise _marked(SystemExit() if code is None else SystemExit(code))


def _marked(leaving: SystemExit) -> SystemExit:
    if _noted and threading.current_thread() is threading.main_thread():
        vars(leaving).setdefault("_hpctrain_marker", None)
        if vars(leaving)["_hpctrain_marker"] is None:
            vars(leaving)["_hpctrain_marker"] = _Marker(leaving)
    return leaving
