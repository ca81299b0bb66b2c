"""Wrap a function of another library for the rest of the process."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any


def monkeypatch(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Patch `owner.name` so that a call runs `wrapper(original, *args, **kwargs)`."""
    original = getattr(owner, name)
    setattr(owner, name, wraps(original)(lambda *args, **kw: wrapper(original, *args, **kw)))
