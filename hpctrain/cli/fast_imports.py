"""Spares a command the garbage collections over the objects that torch's import creates."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing_without_gc() -> Iterator[None]:
    """Collect no garbage in the block, nor later among its objects. That would cost 0.3 s."""
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        gc.enable()
