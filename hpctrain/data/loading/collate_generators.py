"""Finds the random generators that a collate function holds, and seeds them for each batch."""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from logging import Logger
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any
from weakref import ProxyTypes

from torch import Tensor
from torch.utils.data import DataLoader

from hpctrain.data.generators import is_rng, seed_generator
from hpctrain.data.shared_rng import GLOBAL_RNGS

_MAX_OBJECTS = 2000
_MAX_ITEMS = 64
"""These bound the search, because a collate function may hold a vocabulary or a whole dataset."""
_MAX_WATCHED = 16
"""The number of nearest objects whose empty attributes are checked in each batch."""
_LIBRARIES = sys.stdlib_module_names | {"torch", "numpy", "transformers"}
"""Packages whose code uses no generator of its own outside of instances, and is not searched."""
_DEAD_ENDS = (str, bytes, int, float, ModuleType, Logger, Tensor, DataLoader, *ProxyTypes)


class HeldGenerators:
    """The generators that a function can reach through attributes, closures and global variables.

    A generator is identified by the path of the object that holds it, and by its name there.
    """

    def __init__(self, function: object) -> None:
        self._function = function
        self.holders: dict[str, Any] = {}
        """The objects that the last search has visited, by their path."""
        self._places: list[tuple[str, str]] = []
        """The members that hold a generator, or hold None and so may get one later."""
        self.search()

    def search(self) -> None:
        """Search anew, nearest objects first, to find the members that were added since."""
        self.holders = {}
        self._places = []
        seen = set(map(id, vars(GLOBAL_RNGS).values()))  # they are seeded and saved elsewhere
        queue = deque([("collate", self._function)])
        while queue and len(self.holders) < _MAX_OBJECTS:
            path, holder = queue.popleft()
            self.holders[path] = holder
            for name, value in list_members(holder).items():
                if value is None:
                    is_instance = not isinstance(holder, list | tuple | FunctionType | type)
                    if is_instance and len(self.holders) <= _MAX_WATCHED:
                        self._places.append((path, name))
                elif id(value) not in seen and not issubclass(type(value), _DEAD_ENDS):
                    seen.add(id(value))
                    if is_rng(value):
                        self._places.append((path, name))
                    else:
                        queue.append((f"{path}.{name}", value))

    def current(self) -> dict[tuple[str, str], Any]:
        """Return the generators that are now at the known places, by path and name."""
        members = {path: list_members(self.holders[path]) for path in dict(self._places)}
        values = {(path, name): members[path].get(name) for path, name in self._places}
        return {place: value for place, value in values.items() if is_rng(value)}


def list_members(holder: Any) -> dict[str, Any]:
    """Return the values that an object, a container or a function refers to, by name."""
    if isinstance(holder, FunctionType):
        return _list_function_members(holder)
    if isinstance(holder, MethodType):
        return {"self": holder.__self__, "function": holder.__func__}
    if isinstance(holder, partial):
        return {"function": holder.func, "args": holder.args, "keywords": holder.keywords}
    if isinstance(holder, type):
        classes = [kind for kind in reversed(holder.__mro__) if not _is_of_library(kind)]
        return {name: value for kind in classes for name, value in vars(kind).items()}
    if isinstance(holder, list | tuple | dict):
        items: Iterable[Any] = holder.items() if isinstance(holder, dict) else enumerate(holder)
        return {str(key): value for key, value in islice(items, _MAX_ITEMS)}
    members: dict[str, Any] = {}
    if str(type(holder).__module__).startswith("hpctrain."):
        return members  # a handle leads to everything that the script tracks
    # `getattr` could run the object's own `__getattr__`.
    with suppress(AttributeError, TypeError):
        members |= object.__getattribute__(holder, "__dict__")
    if not _is_of_library(type(holder)):
        members["__class__"] = type(holder)
        for name, slot in vars(type(holder)).items():
            if isinstance(slot, MemberDescriptorType):
                with suppress(AttributeError):  # the slot is empty
                    members[name] = slot.__get__(holder)
    return members


def set_member(holder: Any, name: str, value: Any) -> None:
    """Assign to one of the members that `list_members` returns, or add it."""
    if isinstance(holder, dict):
        holder[name] = value
    elif isinstance(holder, FunctionType) and name in _get_cells(holder):
        _get_cells(holder)[name].cell_contents = value
    elif isinstance(holder, FunctionType) and name in holder.__globals__:
        holder.__globals__[name] = value
    elif isinstance(holder, type):
        setattr(holder, name, value)
    else:
        object.__setattr__(holder, name, value)  # also works on a frozen dataclass


def _list_function_members(function: FunctionType) -> dict[str, Any]:
    members = {"defaults": function.__defaults__, "keywords": function.__kwdefaults__}
    members |= vars(function)
    for name, cell in _get_cells(function).items():
        with suppress(ValueError):  # the variable has no value yet
            members[name] = cell.cell_contents
    codes = [] if _is_of_library(function) else [function.__code__]
    for code in codes:  # comprehensions and inner functions have code of their own
        codes += [constant for constant in code.co_consts if isinstance(constant, type(code))]
        members |= {n: function.__globals__[n] for n in code.co_names if n in function.__globals__}
    return members


def _get_cells(function: FunctionType) -> dict[str, CellType]:
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def _is_of_library(definition: Any) -> bool:
    return str(definition.__module__).partition(".")[0] in _LIBRARIES


class SeededCollate:
    """Calls a collate function with its own generators seeded for each batch. Thread-safe.

    A batch then does not depend on what the process has collated before, and so neither on the
    number of workers nor on a resume.
    """

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._collate = collate
        self._held: HeldGenerators | None = None
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._collate,)

    def collate(self, items: Any, key: str) -> Any:
        """Collate the items, with the random numbers that belong to `key`."""
        with self._lock:
            is_first = self._held is None
            held = self._held = self._held or HeldGenerators(self._collate)
            before = _seed_all(held, key)
            # The function may change its items, and may have to be given them twice.
            spare = _copy_containers(items) if is_first else items
            global_state = GLOBAL_RNGS.state() if is_first else None
            batch = self._collate(items)
            if is_first:
                held.search()
            after = held.current()
            # Transformers' collators replace a generator that another process has created.
            is_replaced = is_first and any(before.get(p) is not rng for p, rng in after.items())
            if not is_replaced and after.keys() <= before.keys():
                return batch
            # The function has created a generator, and drawn from it before it could be seeded.
            if global_state and threading.current_thread() is threading.main_thread():
                GLOBAL_RNGS.load_state(global_state)
            _seed_all(held, key)
            return self._collate(spare)


def _seed_all(held: HeldGenerators, key: str) -> dict[tuple[str, str], Any]:
    """Give each generator its own stream for this key, and return them by place."""
    generators = held.current()
    for place, generator in generators.items():
        seed_generator(generator, f"{key} {place}".encode())
    return generators


def _copy_containers(value: Any) -> Any:
    """Copy nested lists, tuples and dictionaries, but not the tensors and objects in them."""
    if type(value) is dict:
        return {key: _copy_containers(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_copy_containers, value))
    return value
