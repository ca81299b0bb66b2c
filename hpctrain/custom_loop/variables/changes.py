"""Describes how a script's values differ from their marks, as nested tuples that can be stored.

Nothing is pickled. A description is a plain scalar, or a tuple that begins with one of these tags:

    ("members", {key: description})     the marked object, in which these members have changed
    ("content", description, ...)       the marked object, with this content
    ("same", path)                      the object at another place
    ("of job", description)             a clock reading, stop flag or temporary path, which stays
    ("guard", description)              a flag that lets the first lines of an epoch run only once
    ("position", description)           a value that a resumed epoch computes from `first_batch`
    ("unsaved",)                        something that is no state, such as a file
    (KIND, ...)                         a new value of a kind that `marks.classify` names

`restoring.py` applies them.
"""

from __future__ import annotations

import copy
import operator
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from enum import Enum
from pathlib import PurePath
from typing import Any

import numpy as np
from torch import Tensor, nn
from xxhash import xxh3_64_digest

from hpctrain import redaction
from hpctrain.custom_loop.variables.marks import Mark, classify, fingerprint, list_members
from hpctrain.custom_loop.variables.roles import Roles
from hpctrain.custom_loop.variables.scopes import Scope, find_own_file
from hpctrain.params.dtensor import is_dtensor, local_shard
from hpctrain.params.stateful_objects import get_object_state

Path = tuple[Any, ...]
"""A scope's name, a variable's name, and the keys that lead on from there."""
Changes = dict[Path, Any]
"""The description of each variable that has changed."""
UNCHANGED = ("unchanged",)
UNSAVED = ("unsaved",)
_NUMBERS = frozenset((type(None), bool, int, float))


class ChangeFinder:
    """Describes the changes of a script's variables at one moment.

    Args:
        scopes: The script's variables.
        tracked: The ids of the objects that a checkpoint holds in another way.
        weights: The tracked parameters, by name.
        roles: Knows the clock readings and the guards.
        copies: True if the descriptions must not change when the training goes on.
    """

    def __init__(
        self,
        scopes: Mapping[str, Scope],
        tracked: set[int],
        weights: Mapping[str, Tensor],
        roles: Roles,
        *,
        copies: bool,
    ) -> None:
        self._scopes = scopes
        self._tracked = tracked
        self._weights = {_locate(weight): name for name, weight in weights.items()}
        self._roles = roles
        self._copies = copies
        for scope in scopes.values():
            roles.read(scope.frame.f_code.co_filename)
        self._repeated_guards = roles.list_repeated_guards(scopes.values())
        self._places: dict[int, Path] = {}
        """Where a resumed job finds each object, by its id."""
        self._assigned_keys: set[object] = set()
        """The attributes and items that the loop has assigned in any marked object."""
        self.errors: dict[str, str] = {}
        """Why variables could not be read, by their name."""

    def find(self, marks: Mapping[str, Mapping[str, Mark]]) -> Changes:
        """Return the changes that a resumed job needs, given the marks of each scope."""
        for scope_name in filter(marks.__contains__, self._scopes):
            for name, value in self._scopes[scope_name].values.items():
                with suppress(Exception):  # the comparison below reports it
                    self._note_places(value, marks[scope_name].get(name), (scope_name, name))
        changes: Changes = {}
        for scope_name, scope in self._scopes.items():
            found = {}
            for name, value in scope.values.items():
                mark = marks.get(scope_name, {}).get(name)
                if (mark and mark.is_of(value)) or scope.is_needed(name):
                    try:
                        found[name] = self._compare(value, mark, (scope_name, name))
                    except Exception as error:
                        self.errors[name] = str(error)
            names = {name: [self._roles.name_variable(scope, name)] for name in found}
            for name, change in self._apply_roles(found, scope.values, names).items():
                if change is not UNSAVED:
                    changes[scope_name, name] = change
        return changes

    def _apply_roles(
        self, found: dict[Any, Any], values: dict[Any, Any], names: dict[Any, list[tuple[str, str]]]
    ) -> dict[Any, Any]:
        """Return the changes of one scope or object, with its clock readings and guards tagged."""
        changes = {key: change for key, change in found.items() if change is not UNCHANGED}
        unsaved = {name for key in changes if changes[key] is UNSAVED for _, name in names[key]}
        for key, change in changes.items():
            if change is UNSAVED:
                continue
            is_new = type(change) is not tuple or change[0] not in ("members", "content")
            if is_new and not self._copies and any(self._roles.is_position(*n) for n in names[key]):
                changes[key] = "position", change
            if not _is_single_value(values[key]):
                continue
            is_path = isinstance(values[key], (str, PurePath))
            is_scratch = is_path and any(self._roles.is_scratch(*n) for n in names[key])
            if is_scratch or any(self._roles.is_of_job(*n) for n in names[key]):
                changes[key] = "of job", change
            elif type(change) is not int and any(self._roles.is_record(*n) for n in names[key]):
                continue  # a best score, whereas a stage is a whole number
            elif any(unsaved & self._roles.list_guarded(*name) for name in names[key]):
                changes[key] = UNSAVED  # it would keep the script from creating those again
            elif not self._repeated_guards.isdisjoint(names[key]):
                changes[key] = "guard", change
            elif any(self._roles.guards_setup(*name, self._assigned_keys) for name in names[key]):
                changes[key] = UNSAVED
        return changes

    def _note_places(self, value: Any, mark: Mark | None, path: Path) -> None:
        """Note the objects that are still where they were marked, so that none is copied."""
        if mark is None or not mark.is_of(value):
            self._assigned_keys.update(path[2:][-1:])
            return
        if mark.kind == "scalar":
            return
        self._places.setdefault(id(value), path)
        if mark.members:
            for key, member in list_members(value, mark.kind).items():
                self._note_places(member, mark.members.get(key), (*path, key))

    def _compare(self, value: Any, mark: Mark | None, path: Path) -> Any:
        """Return the description of a value's change, or `UNCHANGED`."""
        if mark is None or not mark.is_of(value):
            return self._describe(value, path)
        if mark.kind in ("", "scalar") or id(value) in self._tracked or _is_cache(value, path):
            return UNCHANGED
        if mark.members is None:
            is_same = fingerprint(value) == mark.content
            return UNCHANGED if is_same else self._describe_content(value, mark, path)
        members = list_members(value, mark.kind)
        keys = list(mark.members)
        if mark.kind == "sequence" and len(members) != len(keys):
            return self._describe_content(value, mark, path)
        if mark.kind == "dict":
            has_plain_keys = all(type(key) in (str, int) for key in members)
            if list(members)[: len(keys)] != keys or not has_plain_keys:
                return self._describe_content(value, mark, path)
        changes = self._compare_members(value, members, mark.members, path)
        changes = {key: change for key, change in changes.items() if change is not UNSAVED}
        return ("members", changes) if changes else UNCHANGED

    def _compare_members(
        self, owner: Any, members: dict[Any, Any], marks: dict[Any, Mark], path: Path
    ) -> dict[Any, Any]:
        files = {kind.__name__: find_own_file(kind) or "" for kind in type(owner).__mro__}
        found = {}
        for key, member in members.items():
            is_weight = isinstance(owner, nn.Module) and id(member) in self._tracked
            change = UNCHANGED if is_weight else self._compare(member, marks.get(key), (*path, key))
            if change is not UNCHANGED:
                found[key] = change
        if not found:
            return {}
        for file in files.values():
            self._roles.read(file)
        files[""] = ""  # for an attribute or an item of any object
        names = {key: [(file, f"{kind}.{key}") for kind, file in files.items()] for key in found}
        return self._apply_roles(found, members, names)

    def _describe_content(self, value: Any, mark: Mark, path: Path) -> Any:
        if mark.kind == "iterator":
            return "content", ("remaining", operator.length_hint(value))
        content = self._describe_new(value, mark.kind, path)
        if mark.kind == "generator":
            return "content", content, hash_content(mark)
        return UNSAVED if content is UNSAVED else ("content", content)

    def _describe(self, value: Any, path: Path) -> Any:
        kind = classify(value)
        if kind == "scalar":
            return _describe_scalar(value, path)
        if id(value) in self._places:
            return "same", self._places[id(value)]
        if kind == "tensor" and _locate(value) in self._weights:
            return "weight", self._weights[_locate(value)], isinstance(value, nn.Parameter)
        if not kind or id(value) in self._tracked or _is_cache(value, path):
            return UNSAVED
        self._places[id(value)] = path
        description = self._describe_new(value, kind, path)
        if description is UNSAVED:
            del self._places[id(value)]
        return description

    def _describe_new(self, value: Any, kind: str, path: Path) -> Any:
        if kind == "tensor":
            return self._describe_tensor(value)
        if kind == "array":
            if value.dtype.kind == "U" and _has_secret("\n".join(value.flat), path):
                return UNSAVED
            # Its bytes are stored, because a checkpoint does not know all of NumPy's types.
            flat = value.flatten() if self._copies else np.ascontiguousarray(value).reshape(-1)
            return kind, flat.view(np.uint8), value.dtype.str, value.shape
        if kind == "generator":
            return kind, name_class(type(value)), get_object_state(value), _name_algorithm(value)
        if kind == "iterator":
            items = self._describe_new(list(copy.copy(value)), "sequence", path)
            return UNSAVED if items is UNSAVED else (kind, items)
        if kind == "sequence":
            return self._describe_sequence(value, path)
        if kind == "module":
            return self._describe_module(value)
        members = list_members(value, kind)
        if kind == "object":
            return kind, name_class(type(value)), self._compare_members(value, members, {}, path)
        keys = self._describe_sequence(list(members), (*path, "keys"))
        if keys is UNSAVED:
            return UNSAVED
        # A path holds only plain keys, so any other one is replaced with its position.
        plain = [key if type(key) in (str, int) else f"#{n}" for n, key in enumerate(members)]
        by_key = dict(zip(plain, members.values(), strict=True))
        changes = self._compare_members(value, by_key, {}, path)
        items = {key: changes.get(key, UNSAVED) for key in plain}
        factory: Any = value.default_factory if isinstance(value, defaultdict) else None
        if factory is not None:  # a function is not saved, but a class such as `list` has a name
            factory = name_class(factory) if isinstance(factory, type) else UNSAVED
        return kind, name_class(type(value)), keys, items, factory

    def _describe_sequence(self, value: Any, path: Path) -> Any:
        items = list(value)
        kinds = set(map(type, items))
        is_plain = kinds <= _NUMBERS or (kinds == {str} and not _has_secret("\n".join(items), path))
        if not is_plain:
            items = [self._describe(item, (*path, index)) for index, item in enumerate(items)]
        if any(item is UNSAVED for item in items):
            return UNSAVED
        return "sequence", name_class(type(value)), items, getattr(value, "maxlen", None)

    def _describe_tensor(self, value: Tensor) -> Any:
        local = local_shard(value)
        data: Any = local.to("cpu", copy=True) if self._copies else local
        if not local.ndim and not local.is_complex():  # a history may hold a million of these
            data = local.item(), str(local.dtype).removeprefix("torch.")
        is_trained = value.requires_grad and value.is_leaf
        full_shape = tuple(value.shape) if is_dtensor(value) else None
        return "tensor", data, not local.is_cpu, is_trained, full_shape

    def _describe_module(self, module: nn.Module) -> Any:
        parameters = list(module.parameters())
        is_shared = any(id(p) in self._tracked for p in parameters)
        if not parameters or is_shared or not all(map(classify, parameters)):
            return UNSAVED
        named = (*module.named_parameters(), *module.named_buffers())
        tensors = {name: self._describe_tensor(tensor) for name, tensor in named}
        return "module", type(module).__name__, tensors, module.training


def _is_single_value(value: Any) -> bool:
    """Return True for a value that can be a time or a flag, also in a list such as `[False]`."""
    kind = classify(value)
    is_short = type(value) in (list, set) and len(value) < 4
    is_boxed = is_short and all(isinstance(item, int) for item in value)
    return kind == "scalar" or (kind == "tensor" and value.numel() == 1) or is_boxed


def hash_content(mark: Mark) -> bytes:
    """Return a checksum of the state that a random generator had when it was marked."""
    return xxh3_64_digest(repr(mark.content).encode())


def name_class(kind: type) -> str:
    """Return the name by which another job finds a class."""
    return f"{kind.__module__}:{kind.__qualname__}"


def _describe_scalar(value: Any, path: Path) -> Any:
    if type(value) in _NUMBERS or isinstance(value, (np.number, np.bool_)):
        return UNSAVED if isinstance(value, (np.complexfloating, np.longdouble)) else value
    if isinstance(value, Enum):
        return "enum", name_class(type(value)), value.name
    if isinstance(value, datetime):
        return "datetime", value.isoformat()
    if isinstance(value, timedelta):
        return "timedelta", value.total_seconds()
    if isinstance(value, (int, float)):  # of a subclass
        return float(value) if isinstance(value, float) else int(value)
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    if _has_secret(text, path):
        return UNSAVED
    if isinstance(value, bytes):
        return bytes(value)
    return text if isinstance(value, str) else ("path", text)


def _has_secret(text: str, path: Path) -> bool:
    name = next(key for key in reversed(path) if isinstance(key, str))
    masked = redaction.redact_given_secrets(text, keep_words=True)
    return bool(redaction.redact_settings(masked, name) != text)


def _is_cache(value: Any, path: Path) -> bool:
    """Return True for a dictionary that is named like a cache, which a script fills again."""
    return isinstance(value, dict) and "cache" in str(path[-1]).lower()


def _locate(tensor: Tensor) -> object:
    """Return what a tensor has in common with its entry in a `state_dict()`."""
    local = local_shard(tensor) if classify(tensor) else None
    return (local.data_ptr(), local.shape) if local is not None and local.numel() else id(tensor)


def _name_algorithm(generator: Any) -> str:
    """Return what a new generator must be created with: NumPy's algorithm, or torch's device."""
    if isinstance(generator, np.random.Generator):
        return type(generator.bit_generator).__name__
    return str(getattr(getattr(generator, "device", None), "type", ""))
