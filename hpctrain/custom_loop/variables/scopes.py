"""Reads and assigns the variables of a script's running functions and modules."""

from __future__ import annotations

import ctypes
import dis
import inspect
import sys
import sysconfig
import traceback
from bisect import bisect
from functools import cache, lru_cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from hpctrain.transport.failure_detection.thread_stacks import read_variables

_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_WITHOUT_NEXT = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE", "RETURN_VALUE", "RETURN_CONST")
"""The prefixes of the instructions after which the following one does not run."""
_GLOBAL_READS = ("LOAD_GLOBAL", "LOAD_NAME")


class Scope:
    """The local variables of one running function, or the global ones of its module.

    Args:
        frame: The function's frame; for a module, its outermost frame.
        is_global: True for the module's variables.
    """

    def __init__(self, frame: FrameType, *, is_global: bool) -> None:
        self.frame = frame
        self.is_global = is_global
        self.offsets = [frame.f_lasti]
        """The instructions from which a resumed job may go on."""
        code = frame.f_code
        is_iterator = bool(code.co_flags & inspect.CO_GENERATOR) or code.co_name == "__next__"
        self.is_iterator = is_iterator and not is_global
        variables = frame.f_globals if is_global else read_variables(frame)
        self.values: dict[str, Any] = {n: v for n, v in variables.items() if n[:2] != "__"}

    def assign(self, name: str, value: Any) -> None:
        """Assign a variable, unless an edit has removed it from its function."""
        code = self.frame.f_code
        self.values[name] = value
        if self.is_global:
            self.frame.f_globals[name] = value
        elif name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            self.frame.f_locals[name] = value
            if sys.version_info < (3, 13):  # `f_locals` is only a copy there
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self.frame), ctypes.c_int(0))
                read_variables(self.frame)  # empties that copy

    def has_argument(self, name: str) -> bool:
        """Return True if a variable is one of the function's parameters."""
        code = self.frame.f_code
        arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        return name in arguments and not self.is_global

    def is_needed(self, name: str) -> bool:
        """Return True if the script may read a variable before it assigns it again.

        That holds for a batch that was fetched ahead, but not for the last one that was trained on.
        """
        code = self.frame.f_code
        if self.is_global and code.co_name != "<module>":
            return True
        shared = _list_global_reads(code) if self.is_global else code.co_cellvars + code.co_freevars
        return name in shared or any(name in _find_live_names(code, at) for at in self.offsets)


def find_scopes() -> dict[str, Scope]:
    """Return the script's scopes in this thread, outermost first, by a name that all jobs share."""
    # With this function's own frame, the list would be a cycle that keeps iterators open.
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))][::-1]
    # A launcher that runs the script is called `__main__` too, so the innermost module wins.
    modules = {frame.f_globals.get("__name__"): frame.f_globals for frame in frames}
    scopes: dict[str, Scope] = {}
    for frame in frames:
        code = frame.f_code
        module = str(frame.f_globals.get("__name__"))
        if is_library(module, code.co_filename) or modules.get(module) is not frame.f_globals:
            continue
        if module not in scopes:
            scopes[module] = Scope(frame, is_global=True)
        if code.co_name != "<module>":
            name = f"{module}:{code.co_name}"
            while name in scopes:  # as when one `train` calls another
                name += "'"
            scopes[name] = Scope(frame, is_global=False)
    return scopes


@cache
def is_library(module: str, file: str) -> bool:
    """Return True for hpctrain, the standard library and installed packages."""
    if module.startswith(("hpctrain.", "torch.")) or file.startswith("<frozen"):
        return True
    path = Path(file)
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    is_library = is_installed or path.is_relative_to(sysconfig.get_path("stdlib"))
    # A script may be part of an installed package itself, as with `python -m package.train`.
    main = getattr(sys.modules["__main__"], "__package__", None) or ""
    package = main.partition(".")[0]
    is_own = package not in ("", "hpctrain", "pytest", *sys.stdlib_module_names)
    return is_library and not (is_own and module.partition(".")[0] in (package, "__main__"))


def find_own_file(kind: type) -> str | None:
    """Return the file that defines one of the script's own classes; None for a library's class."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    if file is None:
        return "" if kind.__module__ == "__main__" else None
    return None if is_library(kind.__module__, file) else file


@lru_cache(maxsize=8)
def _list_global_reads(code: CodeType) -> frozenset[str]:
    """Return the global names that the functions and classes inside some code read."""
    names: set[str] = set()
    for inner in filter(inspect.iscode, code.co_consts):
        names.update(i.argval for i in dis.get_instructions(inner) if i.opname in _GLOBAL_READS)
        names |= _list_global_reads(inner)
    return frozenset(names)


@lru_cache(maxsize=64)
def _find_live_names(code: CodeType, offset: int) -> frozenset[str]:
    """Return the variables that some path from an instruction reads before it assigns them."""
    instructions = list(dis.get_instructions(code))
    offsets = [instruction.offset for instruction in instructions]
    handlers = getattr(dis.Bytecode(code), "exception_entries", ())  # from Python 3.11 on
    live: list[frozenset[str]] = [frozenset()] * (len(instructions) + 1)
    has_changed = True
    while has_changed:
        has_changed = False
        for index, instruction in reversed(list(enumerate(instructions))):
            targets = [h.target for h in handlers if h.start <= instruction.offset < h.end]
            if instruction.opcode in _JUMPS:
                targets.append(instruction.argval)
            names = set().union(*(live[bisect(offsets, target) - 1] for target in targets))
            if not instruction.opname.startswith((*_WITHOUT_NEXT, "RAISE_VARARGS", "RERAISE")):
                names |= live[index + 1]
            _apply_backward(instruction, names)
            has_changed |= names != live[index]
            live[index] = frozenset(names)
    return live[bisect(offsets, offset) - 1]


def _apply_backward(instruction: dis.Instruction, names: set[str]) -> None:
    """Turn the live names after an instruction into those before it, in place."""
    operation = instruction.opname
    if not any(kind in operation for kind in ("_FAST", "_NAME", "_GLOBAL")):
        return
    # From Python 3.13 on, an instruction such as STORE_FAST_LOAD_FAST handles two variables.
    variables = instruction.argval if type(instruction.argval) is tuple else [instruction.argval]
    actions = [word for word in operation.split("_") if word in ("LOAD", "STORE", "DELETE")]
    for action, name in reversed(list(zip(actions, variables, strict=False))):
        if action == "STORE":
            names.discard(name)
        else:
            names.add(name)
