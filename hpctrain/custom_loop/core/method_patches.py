"""Observes methods of torch that have no hook, and restores them when the last observer leaves."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

_Observer = Callable[..., Any]
_PATCHES: dict[tuple[type, str], tuple[Any, list[_Observer]]] = {}
"""The replacement of each patched method, and its observers."""
_LOCK = threading.Lock()


@contextmanager
def observe_method(cls: type, name: str, observer: _Observer) -> Iterator[None]:
    """Inside a `with` block, call `observer(method, self, ...)` in place of a method.

    The observer must call the method and return its result. It sees the calls of all threads, but
    none that `torch.compile` traces. An inherited method is patched in the class that defines it.
    """
    cls = next(base for base in cls.__mro__ if name in vars(base))
    with _LOCK:
        if (cls, name) not in _PATCHES:
            _PATCHES[cls, name] = _patch(cls, name)
        replacement, observers = _PATCHES[cls, name]
        observers.append(observer)
    try:
        yield
    finally:
        with _LOCK:
            observers.remove(observer)
            if not observers:
                del _PATCHES[cls, name]
                if vars(cls)[name] is replacement:  # else another library has wrapped it since
                    setattr(cls, name, replacement.__wrapped__)


def _patch(cls: type, name: str) -> tuple[Any, list[_Observer]]:
    """Replace a method, and return the replacement with its empty list of observers."""
    method = vars(cls)[name]
    observers: list[_Observer] = []

    @functools.wraps(method)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        call = method
        if not torch.compiler.is_compiling():
            for observer in list(observers):
                call = functools.partial(observer, call)
        return call(*args, **kwargs)

    setattr(cls, name, replacement)
    return replacement, observers
