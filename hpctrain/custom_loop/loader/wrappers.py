"""Finds the data loader and the random generators inside a wrapper, such as a prefetcher."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

from hpctrain.transport.failure_detection.thread_stacks import read_variables

_MAX_NESTING = 3


def is_iterable_wrapper(value: Any) -> bool:
    """Return True for an object from which a loop can take batches, other than a dataset."""
    has_method = any(hasattr(type(value), name) for name in ("__iter__", "__next__", "next"))
    return has_method and not isinstance(value, (Dataset, DataLoader, torch.nn.Module))


def find_members(wrapper: Any, matches: Callable[[Any], bool]) -> dict[str, Any]:
    """Return the matching objects in a wrapper and in nested ones, by a path such as ".loader"."""
    # An object that several paths lead to is returned once, under the first.
    first_paths: dict[int, tuple[str, Any]] = {}
    for path, member in _walk(wrapper, matches, _MAX_NESTING):
        first_paths.setdefault(id(member), (path, member))
    return dict(first_paths.values())


def _walk(wrapper: Any, matches: Callable[[Any], bool], levels: int) -> Iterator[tuple[str, Any]]:
    if not levels or not is_iterable_wrapper(wrapper):
        return
    frame = getattr(wrapper, "gi_frame", None)  # a generator holds its arguments there
    members = read_variables(frame) if frame else getattr(wrapper, "__dict__", {})
    for name, member in members.items():
        if matches(member):
            yield f".{name}", member
        else:
            yield from ((f".{name}{path}", m) for path, m in _walk(member, matches, levels - 1))
