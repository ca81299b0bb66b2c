"""Exit handlers that only their own process runs. A forked child must not act as a rank."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable

_handlers: set[Callable[[], object]] = set()


def register(handler: Callable[[], object]) -> None:
    """Call `handler` when this process exits, as `atexit.register` does."""
    _handlers.add(handler)
    atexit.register(handler)


def unregister(handler: Callable[[], object]) -> None:
    """Undo `register`, if it was called."""
    _handlers.discard(handler)
    atexit.unregister(handler)


def _unregister_all() -> None:
    for handler in list(_handlers):
        unregister(handler)


os.register_at_fork(after_in_child=_unregister_all)
