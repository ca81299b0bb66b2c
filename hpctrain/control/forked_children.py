"""Gives forked children the signal handlers that their parent had before training began.

A stop handler only sets a flag, so a child that kept it would survive `terminate()`.

The workers of a process pool do keep the stop handler. A preemption signals all processes, and a
script whose pool has lost a worker hangs or fails before it can save a checkpoint. So that such
workers can still be ended, their `terminate()` is changed to send SIGKILL.
"""

from __future__ import annotations

import os
import signal
import threading
import traceback
import weakref
from collections.abc import Callable
from functools import partial
from inspect import currentframe
from multiprocessing.process import BaseProcess, current_process
from typing import Any

_POOL_MODULES = ("multiprocessing.pool", "multiprocessing.managers", "concurrent.futures.process")


def restore_handlers_in_children(find_handlers: Callable[[], dict[int, Any]]) -> None:
    """Install in every forked child the handlers that `find_handlers` returns, by signal."""
    # `prepare` passes the handlers and the signal mask to the after-fork hooks here. The storage is
    # thread-local, because several threads may fork at once.
    fork = threading.local()

    def prepare() -> None:
        fork.handlers = find_handlers()
        if fork.handlers and (worker := _starting_pool_worker()):
            # A reference cycle would keep the pipes of an ended worker open.
            weak_worker: Any = weakref.proxy(worker)
            worker.terminate = partial(BaseProcess.kill, weak_worker)
            fork.handlers = {}
        # A signal that reached the child before its handlers are back would be lost.
        fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, fork.handlers)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, fork.mask)

    def restore() -> None:
        for number, handler in fork.handlers.items():
            signal.signal(number, handler)
        unblock()

    os.register_at_fork(before=prepare, after_in_parent=unblock, after_in_child=restore)


def _starting_pool_worker() -> Any:
    """Return the `Process` that a pool or a manager is starting in this thread, or None."""
    for frame, _ in traceback.walk_stack(currentframe()):
        if frame.f_code is BaseProcess.start.__code__ and frame.f_back:
            process = frame.f_locals["self"]
            is_of_pool = frame.f_back.f_globals.get("__name__") in _POOL_MODULES
            # A worker's stack still holds the call that has started the worker itself.
            return process if is_of_pool and process is not current_process() else None
    return None
