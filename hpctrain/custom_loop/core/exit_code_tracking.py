"""Records the exit code of a script, which Python does not pass to atexit handlers.

From Python 3.12 on, `sys.monitoring` reports an uncaught `SystemExit`. Earlier versions only read
the exception's `code` before they run those handlers, so this module watches that attribute there.
"""

from __future__ import annotations

import ctypes
import gc
import sys
import threading
from collections.abc import Callable
from functools import cache
from typing import Any, NoReturn

from hpctrain.transport.failure_detection.failure_reports import record_exit
from hpctrain.transport.failure_detection.failure_reports import (
    recorded_exit_code as recorded_exit_code,
)

_TAKES_TUPLE_AND_KEYWORDS = 3  # METH_VARARGS | METH_KEYWORDS


class _MethodDefinition(ctypes.Structure):
    """CPython's `PyMethodDef`."""

    _fields_ = (
        ("name", ctypes.c_char_p),
        ("function", ctypes.c_void_p),
        ("flags", ctypes.c_int),
        ("doc", ctypes.c_char_p),
    )


class _BuiltinFunction(ctypes.Structure):
    """The `PyCFunctionObject` of CPython 3.10 and 3.11."""

    _fields_ = (
        ("header", ctypes.c_char * object.__basicsize__),
        ("definition", ctypes.c_void_p),
        ("owner", ctypes.c_void_p),
        ("module", ctypes.c_void_p),
        ("weak_references", ctypes.c_void_p),
        ("vectorcall", ctypes.c_void_p),
    )


def record_exit_codes() -> None:
    """Record the code of the `SystemExit` that ends this process, wherever it is raised."""
    if sys.version_info >= (3, 12):
        _watch_unwinding()
    else:
        _watch_code_attribute()
        # There, `sys.exit` creates no exception object unless a handler needs one.
        _redirect_builtin(sys.exit, _raise_exit)
        sys.exit = _raise_exit


@cache
def _watch_unwinding() -> None:
    """Have Python report each exception that leaves a frame."""
    monitoring = sys.monitoring  # type: ignore[attr-defined, unused-ignore]
    tool = 3 if monitoring.get_tool(4) else 4  # the two numbers that Python does not reserve
    monitoring.use_tool_id(tool, "hpctrain")
    monitoring.register_callback(tool, monitoring.events.PY_UNWIND, _on_unwind)
    monitoring.set_events(tool, monitoring.events.PY_UNWIND)


def _on_unwind(_code: object, _offset: int, error: BaseException) -> None:
    """Record an exit that leaves the outermost frame, where nothing can catch it."""
    if isinstance(error, SystemExit) and sys._getframe(1).f_back is None:
        _record_uncaught(error)


def _record_uncaught(request: SystemExit) -> None:
    """Record an uncaught exit if it decides the code of the process."""
    main = threading.main_thread()  # it is no longer alive in atexit handlers
    # An exit from an exception hook only follows the exception, which Python has stored.
    if threading.current_thread() is main and main.is_alive() and not hasattr(sys, "last_value"):
        record_exit(request)


@cache
def _watch_code_attribute() -> None:
    """Replace `SystemExit.code` with a property that notices the interpreter's own reading."""
    (attributes,) = gc.get_referents(vars(SystemExit))  # the dictionary behind the read-only view
    slot = attributes["code"]

    def read_code(request: SystemExit) -> object:
        if sys._getframe().f_back is None:  # no Python code is left that could catch it
            _record_uncaught(request)
        return slot.__get__(request)

    attributes["code"] = property(read_code, slot.__set__, slot.__delete__)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(SystemExit))


def _raise_exit(code: object = None, /) -> NoReturn:
    """Do what `sys.exit` does."""
    raise SystemExit() if code is None else SystemExit(code)


def _redirect_builtin(builtin: Callable[..., Any], target: Callable[..., Any]) -> None:
    """Make a built-in function call `target`, also where a script has already looked it up.

    That is so after `from sys import exit`, and in `sys.exit(main())` if `main` imports hpctrain.
    """
    if not isinstance(builtin, type(len)):  # somebody has replaced it with Python code
        return
    # Python calls `function(owner, arguments, keywords)`, which is how `PyObject_Call` is called.
    call = ctypes.cast(ctypes.pythonapi.PyObject_Call, ctypes.c_void_p)
    definition = _MethodDefinition(builtin.__name__.encode(), call, _TAKES_TUPLE_AND_KEYWORDS)
    for needed in (definition, target):  # they must outlive this module
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(needed))
    fields = _BuiltinFunction.from_address(id(builtin))
    fields.definition = ctypes.addressof(definition)
    fields.owner = id(target)
    fields.vectorcall = None
