"""Finds the objects that a script's variables lead to, and the paths by which they do.

A path such as `main.trainer.ema` identifies an object in another job of the same script. The search
reads only the calling thread's stack, and runs none of the script's code.
"""

from __future__ import annotations

import sys
import traceback
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from hpctrain.transport.failure_detection.thread_stacks import read_variables

_MAX_DEPTH = 5
_MAX_ITEMS = 100
_MAX_OBJECTS = 50_000
"""These bound the search, because a script's variables also hold its data."""
_LEAF_TYPES = (str, bytes, int, float, type, ModuleType, Tensor, np.ndarray, Dataset, DataLoader)
_CLOSED_PACKAGES = ("hpctrain.", "lightning.pytorch.", "pytorch_lightning.", "transformers.trainer")
"""hpctrain and its callbacks save what the frames and objects of these packages hold."""


def find_in_variables(kinds: tuple[type, ...]) -> list[tuple[Any, set[str]]]:
    """Return each instance of these classes that the running functions can reach, with its paths.

    The search follows attributes, containers and closures. Local.
    """
    found: dict[int, tuple[Any, set[str]]] = {}
    visited: set[int] = set()
    queue = deque((path, value, 0) for path, value in list_variables())
    while queue:
        path, value, depth = queue.popleft()
        kind = type(value)  # `isinstance` would ask a lazy proxy for its `__class__`
        if issubclass(kind, kinds):
            _, paths = found.setdefault(id(value), (value, set()))
            paths.add(path)
        is_exhausted = depth == _MAX_DEPTH or len(visited) + len(queue) > _MAX_OBJECTS
        if is_exhausted or id(value) in visited or issubclass(kind, _LEAF_TYPES):
            continue
        visited.add(id(value))
        for key, member in list_members(value):
            # Numbers and strings make up most of the data, and must not use up the limit.
            if not issubclass(type(member), _LEAF_TYPES):
                queue.append((f"{path}.{key}", member, depth + 1))
    return list(found.values())


def list_variables() -> Iterator[tuple[str, Any]]:
    """Yield the variables of the calling frames, beginning with the outermost one."""
    # With its own frame, this list would be a cycle that keeps a loop open after its `break`.
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
    modules: set[str] = set()
    for frame in reversed(frames):
        module = str(frame.f_globals.get("__name__"))
        is_standard = module.partition(".")[0] in sys.stdlib_module_names
        # A script's own module may have the name of a standard one, but not its location.
        is_standard &= frame.f_code.co_filename.startswith((sys.base_prefix, "<frozen"))
        if is_standard or module.startswith((*_CLOSED_PACKAGES, "torch.")):
            continue
        if module not in modules:
            modules.add(module)
            variables = list(frame.f_globals.items())
            yield from ((name, value) for name, value in variables if not name.startswith("__"))
        if frame.f_code.co_name != "<module>":
            for name, value in read_variables(frame).items():
                yield f"{frame.f_code.co_name}.{name}", value


def list_members(value: Any) -> Iterable[tuple[object, Any]]:
    """Return the items, attributes or captured variables of an object, by their keys."""
    kind = type(value)
    if issubclass(kind, dict):
        items = list(islice(dict.items(value), _MAX_ITEMS))
        return [(key, item) for key, item in items if type(key) in (str, int)]
    if issubclass(kind, (list, tuple)):
        return enumerate(value[:_MAX_ITEMS])
    if kind is FunctionType:
        return _list_captured_variables(value)
    if kind is MethodType:
        return [("__self__", value.__self__)]
    if kind is partial:
        return [("func", value.func), *enumerate(value.args), *value.keywords.items()]
    is_closed = any(base.__module__.startswith(_CLOSED_PACKAGES) for base in kind.__mro__)
    if is_closed:
        return ()
    try:
        return list(object.__getattribute__(value, "__dict__").items())
    except AttributeError:
        return ()


def _list_captured_variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            yield name, cell.cell_contents
