"""Applies the descriptions of `changes.py` to a resumed script's values.

An object is changed in place wherever the loop has done so, since other objects may refer to it. A
new one is built only from a class that the script has defined or imported already, and none of the
script's constructors is called.
"""

from __future__ import annotations

import operator
import pathlib
from collections import OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from enum import Enum
from functools import cached_property
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.custom_loop.variables.changes import UNSAVED, Path, hash_content, name_class
from hpctrain.custom_loop.variables.marks import SEQUENCES, Mark, classify, forgotten, list_members
from hpctrain.custom_loop.variables.scopes import Scope
from hpctrain.data.generators import RNG_TYPES, seed_generator
from hpctrain.params.dtensor import dtensor_like, is_dtensor, local_shard
from hpctrain.params.stateful_objects import copy_model, restore_object_state, rng_state_bytes

MISSING: Any = object()
"""Stands for a variable or a member that has no value."""


class NotRebuiltError(Exception):
    """A new object needs something that is no state, such as a file or a function."""


class Restorer:
    """Gives a script's values their saved changes.

    Args:
        scopes: The script's variables, in which the paths of descriptions begin.
        modules: The tracked modules, from which copies are made.
        weights: Their parameters, by name.
        gpu: The model's GPU.
        epoch_start: The numbers before an epoch's first lines, if these are about to run again.
        is_resized: True if another number of ranks has written the checkpoint.
    """

    def __init__(
        self,
        scopes: Mapping[str, Scope],
        modules: Sequence[nn.Module],
        weights: Mapping[str, Tensor],
        gpu: torch.device | None,
        epoch_start: Mapping[Path, Any] | None,
        *,
        is_resized: bool,
    ) -> None:
        self._scopes = scopes
        self._modules = modules
        self._weights = weights
        self._gpu = gpu
        self._epoch_start = epoch_start
        self._is_resized = is_resized
        self._built: dict[Path, Any] = {}

    def apply(self, change: Any, current: Any, marks: dict[Any, Mark], path: Path) -> Any:
        """Return the value that a place must have, which is `current` if it was changed in place.

        Args:
            change: The saved description.
            current: The present value, or `MISSING`.
            marks: The marks of the place's owner. They are changed so that later checkpoints hold
                this place too, even if this job's set-up has given it the same value.
            path: The place.
        """
        mark = marks.get(path[-1]) or forgotten()
        match change:
            case ("members", changes):
                return self._change_members(current, changes, mark.members or {}, path)
            case ("content", ("generator", *_) as content, initial):
                was_seeded_alike = initial == hash_content(mark)
                generator = self._build(content, current, path)
                # Another world size gets rank 0's state, and the ranks must stay different.
                if self._is_resized and not was_seeded_alike:
                    seed_generator(generator, rng_state_bytes(generator) + hash_content(mark))
                return generator
            case ("content", content):
                mark.content = mark.members = None
                return self._refill(current, content, path)
            case ("of job", _) if current is not MISSING:
                return current
            case ("guard", _) if self._epoch_start is not None and current is not MISSING:
                return current
            case ("position", _) if self._epoch_start is None and current is not MISSING:
                return current
        if self._epoch_start and type(change) is not tuple:
            change = self._epoch_start.get(path, change)
        # What repeated code has created is filled, but what the set-up has created is replaced.
        is_of_setup = mark.is_of(current)
        if mark.kind == "scalar":
            marks[path[-1]] = forgotten()
        return self._build(change, MISSING if is_of_setup else current, path)

    def _change_members(
        self, owner: Any, changes: dict[Any, Any], marks: dict[Any, Mark], path: Path
    ) -> Any:
        kind = classify(owner)
        if kind not in ("dict", "sequence", "module", "object"):
            raise TypeError("the script no longer creates it before the loop")
        members = list_members(owner, kind)
        for key, change in changes.items():
            default = getattr(type(owner), str(key), MISSING)  # as for `should_stop = False`
            current = members.get(key, default if type(default) in (bool, int, float) else MISSING)
            try:
                value = self.apply(change, current, marks, (*path, key))
            except NotRebuiltError:
                continue
            if value is current:
                continue
            if kind == "object":
                object.__setattr__(owner, key, value)  # also works on a frozen dataclass
            elif kind == "module":
                setattr(owner, key, value)
            else:
                owner[key] = value
        return owner

    def _refill(self, current: Any, content: Any, path: Path) -> Any:
        match content:
            case ("remaining", count):
                surplus = operator.length_hint(current) - count
                if surplus > 0 and self._epoch_start is None:  # it cannot be moved back
                    deque(islice(current, surplus), maxlen=0)
                return current
            case ("array", _, _, shape) if np.shape(current) == shape:
                current[...] = self._build(content, MISSING, (*path, "content"))
                return current
            case ("tensor", *_) if isinstance(current, Tensor):
                return self._copy_into(current, content)
        return self._build(content, current, path)

    def _build(self, description: Any, current: Any, path: Path) -> Any:
        """Return a new value, or `current` with the new content if it has the same class."""
        match description:
            case ("unsaved",):
                raise NotRebuiltError
            case ("of job" | "guard" | "position", inner):
                return self._build(inner, current, path)
            case ("same", place):
                return self._look_up(place)
            case ("weight", name, is_parameter):
                return self._weights[name] if is_parameter else self._weights[name].detach()
            case ("path", text):
                return pathlib.Path(text)
            case ("datetime", text):
                return datetime.fromisoformat(text)
            case ("timedelta", seconds):
                return timedelta(seconds=seconds)
            case ("enum", name, member):
                return self._find_class(name, Enum)[member]
            case ("array", data, dtype, shape):
                value = np.frombuffer(bytearray(data), dtype).reshape(shape)
            case ("tensor", *_):
                value = self._build_tensor(*description[1:])
            case ("iterator", items):
                value = iter(self._build(items, MISSING, path))
            case ("generator", name, state, algorithm):
                if name_class(type(current)) != name:
                    current = _create_generator(self._find_class(name, RNG_TYPES), algorithm)
                value = restore_object_state(current, state)
            case ("module", name, tensors, is_training):
                value = self._build_module(name, tensors, current).train(is_training)
            case ("sequence", name, items, maxlen):
                value = self._build_sequence(name, items, maxlen, current, path)
            case ("dict", name, keys, items, factory):
                value = self._build_dict(name, keys, items, factory, current, path)
            case ("object", name, attributes):
                value = self._build_object(name, attributes, current, path)
            case _:
                return description
        self._built[path] = value
        return value

    def _build_sequence(
        self, name: str, items: list[Any], maxlen: int | None, current: Any, path: Path
    ) -> Any:
        if tuple in map(type, items):
            items = [self._build(item, MISSING, (*path, n)) for n, item in enumerate(items)]
        kind = type(current)
        if name_class(kind) == name and not issubclass(kind, (tuple, frozenset)):
            current.clear()
            (current.update if isinstance(current, set) else current.extend)(items)
            return current
        kind = self._find_class(name, SEQUENCES)
        if kind is deque:
            return deque(items, maxlen)
        if hasattr(kind, "_fields"):
            return tuple.__new__(kind, items)
        if kind not in (*SEQUENCES, torch.Size):
            raise NotRebuiltError
        return kind(items)

    def _build_dict(
        self, name: str, keys: Any, items: dict[Any, Any], factory: Any, current: Any, path: Path
    ) -> Any:
        if name_class(type(current)) != name:
            kind = self._find_class(name, dict)
            current = (OrderedDict if issubclass(kind, OrderedDict) else dict).__new__(kind)
            if factory == UNSAVED:
                raise NotRebuiltError
            if factory and isinstance(current, defaultdict):
                current.default_factory = self._find_class(factory, object)
        self._built[path] = current
        built = {}
        real_keys = self._build(keys, MISSING, (*path, "keys"))
        for key, (plain_key, item) in zip(real_keys, items.items(), strict=True):
            old = dict.get(current, key, MISSING)
            try:
                built[key] = self._build_member(item, old, (*path, plain_key))
            except NotRebuiltError:
                if old is not MISSING:
                    built[key] = old
        current.clear()
        for key, value in built.items():
            current[key] = value
        return current

    def _build_object(self, name: str, attributes: dict[str, Any], current: Any, path: Path) -> Any:
        is_new = name_class(type(current)) != name
        if is_new:
            kind = self._find_class(name, object)
            current = kind.__new__(kind) if kind.__module__ == "types" else object.__new__(kind)
            if classify(current) != "object":
                raise NotRebuiltError
        self._built[path] = current
        members = list_members(current, "object")
        for key, item in attributes.items():
            try:
                value = self._build_member(item, members.get(key, MISSING), (*path, key))
                object.__setattr__(current, key, value)
            except NotRebuiltError:
                if is_new:
                    raise
        return current

    def _build_member(self, description: Any, current: Any, path: Path) -> Any:
        return self.apply(description, current, {}, path)

    def _build_module(self, name: str, tensors: dict[str, Any], current: Any) -> nn.Module:
        def fits(module: nn.Module) -> bool:
            return type(module).__name__ == name and _list_tensors(module).keys() == tensors.keys()

        is_tracked = any(current is part for model in self._modules for part in model.modules())
        if is_tracked or not (isinstance(current, nn.Module) and fits(current)):
            variables = (v for scope in self._scopes.values() for v in scope.values.values())
            others = [value for value in variables if classify(value) == "module"]
            current = copy_model([*self._modules, *others], fits)
        for key, tensor in _list_tensors(current).items():
            self._copy_into(tensor, tensors[key])
            *_, is_on_gpu, is_trained, _ = tensors[key]
            tensor.requires_grad_(is_trained)
        module: nn.Module = current if is_on_gpu else current.cpu()
        return module

    def _build_tensor(
        self, data: Any, is_on_gpu: bool, is_trained: bool, full_shape: tuple[int, ...] | None
    ) -> Tensor:
        tensor = _read_tensor(data).to(self._gpu if is_on_gpu and self._gpu else "cpu", copy=True)
        if full_shape is not None:
            sharded = (w for w in self._weights.values() if is_dtensor(w))
            tensor = dtensor_like(next(w for w in sharded if w.shape == full_shape), tensor)
        return tensor.requires_grad_(is_trained)

    def _copy_into(self, tensor: Tensor, description: Any) -> Tensor:
        saved = _read_tensor(description[1])
        local = local_shard(tensor)
        if (local.shape, local.dtype) == (saved.shape, saved.dtype):
            with torch.inference_mode(local.is_inference()):
                local.copy_(saved)
        elif is_dtensor(tensor):
            raise ValueError("it is sharded, and the world size has changed")
        else:
            tensor.data = saved.to(tensor.device, copy=True)
        return tensor

    def _look_up(self, place: Path) -> Any:
        if place in self._built:
            return self._built[place]
        scope, name, *keys = place
        try:
            value = self._scopes[scope].values[name]
            for key in keys:
                value = list_members(value, classify(value))[key]
        except (KeyError, AttributeError):
            raise NotRebuiltError from None
        return value

    def _find_class(self, name: str, base: Any) -> Any:
        if name not in self._classes or not issubclass(self._classes[name], base):
            raise TypeError(f"the script no longer has the class {name}")
        return self._classes[name]

    @cached_property
    def _classes(self) -> dict[str, type]:
        """All classes of the process by name, so that a checkpoint causes no import."""
        kinds: list[type] = [object]
        for kind in kinds:  # the list grows, so this also reaches the subclasses of subclasses
            subclasses: list[type] = type.__subclasses__(kind)
            kinds += [each for each in subclasses if each.__base__ is kind]
        return {name_class(kind): kind for kind in kinds}


def _list_tensors(module: nn.Module) -> dict[str, Tensor]:
    return dict((*module.named_parameters(), *module.named_buffers()))


def _read_tensor(data: Any) -> Tensor:
    if isinstance(data, Tensor):
        return data
    number, dtype = data
    return torch.tensor(number, dtype=getattr(torch, dtype))


def _create_generator(kind: Any, algorithm: str) -> Any:
    if kind is np.random.Generator:
        return kind(getattr(np.random, algorithm)())
    return kind(algorithm) if algorithm else kind()
