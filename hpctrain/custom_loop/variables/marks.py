"""Looks into a script's values, and marks them so that later changes can be told."""

from __future__ import annotations

import logging
import operator
import weakref
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum
from itertools import islice
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, Dataset, Sampler

from hpctrain.custom_loop.loader import wrappers
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.variables.scopes import find_own_file
from hpctrain.data.generators import RNG_TYPES, is_rng
from hpctrain.params.checksum import checksum_each_tensor
from hpctrain.params.dtensor import is_dtensor, local_shard
from hpctrain.params.stateful_objects import instance_attributes, rng_state_bytes

log = logging.getLogger(__name__)

_NUMBERS = (bool, int, float, np.number, np.bool_)
_SCALARS = (type(None), *_NUMBERS, str, bytes, PurePath, Enum, datetime, timedelta)
SEQUENCES = (list, tuple, deque, set, frozenset)
_ITERATORS: tuple[type, ...] = (
    type(iter([])),
    type(iter(())),
    type(iter(range(0))),
    type(iter(np.empty(0))),
)
"""The iterators whose position can be read. A tensor's iterator is that of a tuple."""
_DATA = (Dataset, Sampler, DataLoader, PositionTrackingLoader)
_SAVED_ELSEWHERE = (Optimizer, LRScheduler, GradScaler, AveragedModel, *_DATA)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
MAX_MEMBERS = 256
"""A longer container is compared and saved as a whole."""
_MAX_COMPARED_BYTES = 16 << 20
_BLOCK = 16_384
_MAX_MARKS = 100_000
_MAX_DEPTH = 24
"""These bound the work, because a script's variables also hold its data."""


def is_scalar(value: Any) -> bool:
    """Return True for a value that cannot change, such as a number, a text or a path."""
    return issubclass(type(value), _SCALARS)


def classify(value: Any) -> str:
    """Return how a value is saved; "" if it is no state, like a file, a logger or a function."""
    kind = type(value)  # `isinstance` would ask a lazy proxy for its `__class__`
    if issubclass(kind, _SCALARS):
        return "scalar"
    if issubclass(kind, Tensor):
        return "tensor" if _has_values(value) else ""
    if kind is np.ndarray:
        return "array" if value.dtype.kind in "biufcU" else ""
    if issubclass(kind, RNG_TYPES):
        return "generator" if is_rng(value) else ""
    if kind in _ITERATORS:
        return "iterator"
    if issubclass(kind, (*_SAVED_ELSEWHERE, type)):
        return ""
    if issubclass(kind, dict):
        return "dict"
    if issubclass(kind, SEQUENCES):
        return "sequence"
    if issubclass(kind, nn.Module):
        return "module"
    return "object" if _is_simple_object(value) else ""


def _has_values(tensor: Tensor) -> bool:
    local = local_shard(tensor) if is_dtensor(tensor) else tensor
    if type(local) not in (Tensor, nn.Parameter) or local.layout != torch.strided:
        return False
    if local.is_quantized or local.is_nested or local.is_meta:
        return False
    return bool(local.untyped_storage().nbytes()) or not local.numel()  # FSDP1 frees its storage


def _is_simple_object(value: Any) -> bool:
    """Return True for a namespace, one of the script's own objects, or a library's meter."""
    kind: Any = type(value)
    if find_own_file(kind) is None:
        is_meter = kind.__name__.endswith("Meter")
        return is_meter or kind in (Namespace, SimpleNamespace)
    if issubclass(kind, BaseException) or kind.__new__ is not object.__new__:
        return False
    # A resume fetches a prefetcher's batches again.
    return not wrappers.find_members(value, lambda member: hasattr(type(member), "first_batch"))


def list_members(value: Any, kind: str) -> dict[Any, Any]:
    """Return the items or attributes of a container, a module or an object, by their keys."""
    if kind == "dict":
        return dict(dict.items(value))
    if kind == "sequence":
        return dict(enumerate(value))
    if kind == "object":
        return instance_attributes(value)
    if hasattr(type(value), "reshard"):  # an evaluation leaves the parameters of FSDP2 gathered
        value.reshard()
    members: dict[str, Any] = dict(value.named_children())
    members |= value.named_parameters(recurse=False)
    members |= value.named_buffers(recurse=False)
    if hasattr(value, "_defaults"):  # a metric of torchmetrics
        members |= {name: getattr(value, name) for name in (*value._defaults, "_update_count")}
    elif any(map(find_own_file, type(value).__mro__)):
        for name, member in vars(value).items():
            is_activation = isinstance(member, Tensor) and member.requires_grad
            if name not in _MODULE_INTERNALS and not is_activation:
                members[name] = member
    else:  # settings such as a dropout's rate; a whole number may be the size of a lost cache
        members |= {name: member for name, member in vars(value).items() if type(member) is float}
    return members


@dataclass
class Mark:
    """What a value was when a loop began."""

    kind: str
    get: Callable[[], Any]
    """Returns the value. A large one is not kept alive."""
    content: object = None
    """Changes with the value's content."""
    members: dict[Any, Mark] | None = None
    identity: tuple[int, type] | None = None
    """The id and the class of a value that `get` cannot return."""

    def is_of(self, value: Any) -> bool:
        """Return True for the marked object, or for an equal scalar."""
        marked = self.get()
        if self.kind == "scalar":
            return type(marked) is type(value) and (marked is value or bool(marked == value))
        return (marked is value and value is not None) or self.identity == (id(value), type(value))


def forgotten() -> Mark:
    """Return a mark from which every value differs."""
    return Mark("", lambda: None)


def refer_to(value: Any, kind: str = "") -> Mark:
    """Return a mark that only recognizes a value, without looking into it."""
    try:
        return Mark(kind, weakref.ref(value) if kind != "scalar" else lambda: value)
    except TypeError:  # the built-in containers have no weak references
        if kind:
            return Mark(kind, lambda: value)
        # Holding an object such as `enumerate(loader)` would keep the loader's pass open.
        return Mark(kind, lambda: None, identity=(id(value), type(value)))


class Marker:
    """Marks values, and each object only at the first place that leads to it.

    Args:
        tracked: The ids of the objects that a checkpoint holds in another way.
    """

    def __init__(self, tracked: set[int]) -> None:
        self._seen = set(tracked)
        self._n_marks = 0

    def mark_variable(self, value: Any) -> Mark:
        """Return the mark of a value and of its members."""
        self._n_marks = 0
        try:
            return self._mark(value, 0)
        except Exception:  # as when another thread changes it
            log.info("a %s is not watched", type(value).__name__, exc_info=True)
            return refer_to(value)

    def _mark(self, value: Any, depth: int) -> Mark:
        kind = classify(value)
        self._n_marks += 1
        if kind == "scalar":
            return refer_to(value, kind)
        if not kind or id(value) in self._seen or depth > _MAX_DEPTH:
            return refer_to(value)
        self._seen.add(id(value))
        mark = refer_to(value, kind)
        is_container = kind in ("dict", "sequence")
        has_members = is_container and self._n_marks < _MAX_MARKS and _has_named_members(value)
        if not has_members and kind not in ("module", "object"):
            mark.content = fingerprint(value)
            return mark
        members = list_members(value, kind).items()
        mark.members = {key: self._mark(member, depth + 1) for key, member in members}
        return mark


def _has_named_members(container: Any) -> bool:
    """Return True for a short container whose keys or indices another job can look up."""
    if len(container) > MAX_MEMBERS or isinstance(container, (set, frozenset, deque)):
        return False
    return not isinstance(container, dict) or all(type(key) in (str, int) for key in container)


def fingerprint(value: Any, depth: int = 0) -> object:
    """Return something that changes with a value's content. Of a large value, it covers samples."""
    kind = classify(value)
    if kind == "scalar":
        return repr(value)
    if kind == "tensor":  # its version counter would miss changes through `.data`
        return checksum_each_tensor([_sample_rows(local_shard(value))])
    if kind == "array":
        return hash(_sample_rows(value).tobytes())
    if kind == "generator":
        return rng_state_bytes(value)
    if kind == "iterator":
        return operator.length_hint(value)
    if kind not in ("dict", "sequence", "object") or depth > 2:
        return None
    container = instance_attributes(value) if kind == "object" else value
    items = container.values() if isinstance(container, dict) else container
    samples = [fingerprint(item, depth + 1) for item in _sample_items(items, depth)]
    return hash(tuple(map(id, items))), samples


def _sample_rows(values: Any) -> Any:
    stride = values.nbytes // _MAX_COMPARED_BYTES + 1
    if values.ndim == 1 and stride > 1:  # single values would touch each page of a mapped corpus
        values = values[: len(values) // _BLOCK * _BLOCK].reshape(-1, _BLOCK)
    return values[::stride] if values.ndim else values


def _sample_items(items: Any, depth: int) -> Iterator[Any]:
    count = 8 if depth else MAX_MEMBERS
    return islice(items, 0, None, len(items) // count + 1)
