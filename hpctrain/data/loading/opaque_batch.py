"""Batches from a user's collate function that cannot be sliced by sample, such as joined graphs."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from enum import Enum
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from hpctrain.data.loading.nested_batch import NestedBatch

OPAQUE_FORM = "joined by data.collate into something other than tensors with one row for each item"
"""The `Spec.form` of a dataset whose batches are all opaque."""


class OpaqueBatch(NestedBatch):
    """A collated batch that cannot be sliced, so each micro-batch must be collated separately."""

    def __getitem__(self, rows: slice) -> NestedBatch:
        raise TypeError("this batch has no row for each sample; collate its parts separately")

    def to(self, device: torch.device | str, non_blocking: bool = False) -> NestedBatch:
        """Return a copy on `device`. An object that has a `to` method is moved by that method."""
        tree = _map_object(self.tree, lambda t: t.to(device, non_blocking=non_blocking), device)
        return OpaqueBatch(tree, len(self))

    def pin_memory(self) -> NestedBatch:
        """Return a copy whose dense tensors are in pinned host memory."""
        return self._apply_to_tensors(lambda t: t.pin_memory() if t.layout == torch.strided else t)

    def _apply_to_tensors(self, transform: Callable[[Tensor], Any]) -> NestedBatch:
        return OpaqueBatch(_map_object(self.tree, transform), len(self))


def _map_object(
    value: Any,
    transform: Callable[[Tensor], Any],
    device: torch.device | str | None = None,
    parents: tuple[int, ...] = (),
) -> Any:
    """Return a copy of `value`, of the same type, with `transform` applied to its tensors.

    Args:
        value: A tensor, a container or an object. It stays unchanged, because it may be used again.
        transform: The function to apply.
        device: If given, an object with a method `to` is moved by that method instead.
        parents: The ids of the objects that contain `value`, at which a cycle ends.
    """

    def visit(member: Any) -> Any:
        return _map_object(member, transform, device, (*parents, id(value)))

    if isinstance(value, Tensor):
        return transform(value)
    if hasattr(type(value), "stores"):  # PyTorch Geometric's graphs
        return copy.copy(value).apply(visit)
    if id(value) in parents or callable(value) or isinstance(value, Enum | ModuleType):
        return value
    if device and hasattr(type(value), "to"):
        # Copy the object first, because its `to` method may work in place.
        result = _map_object(value, lambda tensor: tensor)
        moved = result.to(device)
        return result if moved is None else moved
    if isinstance(value, list | tuple):
        build: Any = getattr(value, "_make", type(value))  # a named tuple has `_make`
        return build(map(visit, value))
    if isinstance(value, dict):
        result = copy.copy(value)
        for key, member in value.items():
            result[key] = visit(member)
        return result
    attributes = getattr(value, "__dict__", {})
    if not attributes and is_dataclass(value):  # A dataclass with slots has no `__dict__`.
        attributes = {field.name: getattr(value, field.name) for field in fields(value)}
    result = copy.copy(value) if attributes else value
    for name, member in attributes.items():
        object.__setattr__(result, name, visit(member))  # a dataclass may be frozen
    return result
