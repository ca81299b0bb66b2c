"""Exit handlers that only their own process runs. A forked child must not act as a rank."""

from __future__ import annotations

import atexit
import os
import threading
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


def exit_with_parent() -> None:
    """Make a process of `multiprocessing` end as soon as its parent does, even in a slow read."""
    from multiprocessing import parent_process  # slow to import, and only such processes need it

    parent = parent_process()
    assert parent is not None

    def wait() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()


def _unregister_all() -> None:
    for handler in list(_handlers):
        unregister(handler)


os.register_at_fork(after_in_child=_unregister_all)
