"""Finds the random generators that a collate function holds, and seeds them for each batch."""

from __future__ import annotations

import sys
import threading
from ast import literal_eval
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice
from logging import Logger
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any
from weakref import ProxyTypes

from torch import Tensor
from torch.utils.data import DataLoader

from hpctrain.data.generators import is_rng, preserve_state, seed_generator
from hpctrain.data.shared_rng import GLOBAL_RNGS

_MAX_OBJECTS = 2000
_MAX_ITEMS = 64
"""These bound the search, because a collate function may hold a vocabulary or a whole dataset."""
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
        self.places: list[tuple[str, str]] = []
        """The members in which it has found a generator."""
        self.search()

    def search(self) -> None:
        """Search anew, nearest objects first, to find the members that were added since."""
        holders: dict[str, Any] = {}
        places = []
        seen = set(map(id, vars(GLOBAL_RNGS).values()))  # they are seeded and saved elsewhere
        queue = deque([("collate", self._function)])
        while queue and len(holders) < _MAX_OBJECTS:
            path, holder = queue.popleft()
            holders[path] = holder
            for name, value in list_members(holder).items():
                if value is None or id(value) in seen or issubclass(type(value), _DEAD_ENDS):
                    continue
                seen.add(id(value))
                if is_rng(value):
                    places.append((path, name))
                else:
                    queue.append((f"{path}.{name}", value))
        self.holders = holders
        self.places = places

    def current(self) -> dict[tuple[str, str], Any]:
        """Return the generators that are now at the known places, by path and name."""
        found = {(p, name): list_members(self.holders[p]).get(name) for p, name in self.places}
        return {place: value for place, value in found.items() if is_rng(value)}


def is_library_function(collate: object) -> bool:
    """Return True for a function without any generator of its own, such as `default_collate`."""
    is_plain = isinstance(collate, FunctionType) and not collate.__closure__
    return is_plain and _is_of_library(collate)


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
    if isinstance(holder, dict):
        items = list(islice(dict.items(holder), _MAX_ITEMS))
        # Other keys, such as an optimizer's parameters, have no name that lasts beyond the job.
        return {repr(key): value for key, value in items if type(key) in (str, int)}
    if isinstance(holder, list | tuple):
        return {str(index): value for index, value in enumerate(islice(holder, _MAX_ITEMS))}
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
        holder[literal_eval(name)] = value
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


class CollateWrapper:
    """Base class of what stands in for a collate function, and has its attributes."""

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._collate = collate

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_collate"), name)


class SeededCollate(CollateWrapper):
    """Calls a collate function with its own generators seeded for each batch. Thread-safe.

    A batch then does not depend on what the process has collated before, and so neither on the
    number of workers nor on a resume. The exception is a process's first batch, if the function
    creates its generator only then.
    """

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        super().__init__(collate)
        self._held: HeldGenerators | None = None
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._collate,)

    def collate(self, items: Any, key: object) -> Any:
        """Collate the items, with the random numbers that belong to the text of `key`."""
        if self._held is not None and not self._held.places:
            return self._collate(items)
        with self._lock, ExitStack() as states:
            held = self._held or _prepare_generators(self._collate)
            for place, generator in held.current().items():
                # The dataset or the model may also draw from it, and must continue its own stream.
                states.enter_context(preserve_state(generator))
                seed_generator(generator, f"{key} {place}".encode())
            batch = self._collate(items)
            if self._held is None:
                held.search()  # the first call may have created a generator
                self._held = held
            return batch


def _prepare_generators(collate: object) -> HeldGenerators:
    """Find a function's generators, after Transformers' seeded collators have created theirs."""
    held = HeldGenerators(collate)
    if collators := sys.modules.get("transformers.data.data_collator"):
        for holder in held.holders.values():
            is_masking = issubclass(type(holder), collators.DataCollatorForLanguageModeling)
            if is_masking and getattr(holder, "seed", None) is not None:
                holder.create_rng()  # as it would in its first call in each process
                held.search()
    return held
