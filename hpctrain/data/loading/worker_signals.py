"""Shields data-loading workers from the stop signals that are meant for their rank.

Launchers and schedulers signal all processes, but a stopping run needs its workers until it has
written its checkpoint.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from multiprocessing import active_children
from multiprocessing.process import BaseProcess
from multiprocessing.util import Finalize
from typing import Any
from weakref import WeakSet

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)

_WORKERS: WeakSet[BaseProcess] = WeakSet()
"""Workers that ignore SIGTERM, so multiprocessing cannot terminate them at exit."""


@contextmanager
def stop_signals_blocked() -> Iterator[None]:
    """Block SIGINT, SIGTERM, SIGUSR1 and SIGUSR2 for the duration of a `with` block.

    Processes started in it inherit the mask, so these signals cannot kill them during start-up.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def shield_workers_from_signals() -> Iterator[None]:
    """Protect DataLoader workers started in a `with` block from SIGTERM and similar signals.

    They must survive until the final checkpoint is written, and are killed at exit instead.

    The workers must use `IgnoreStopSignals` as their `worker_init_fn`.
    """
    _kill_workers_at_exit(os.getpid())
    before = active_children()
    try:
        with stop_signals_blocked():
            yield
    finally:  # Register the workers that did start, even if starting another one failed.
        _WORKERS.update(worker for worker in active_children() if worker not in before)


def start_shielded_workers(start: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
    """Return the iterator `start(loader)`, whose workers ignore the stop signals."""
    init_fn = loader.worker_init_fn
    if not loader.num_workers or isinstance(init_fn, IgnoreStopSignals):
        return start(loader)
    loader.worker_init_fn = IgnoreStopSignals(init_fn)
    try:
        with shield_workers_from_signals():
            return start(loader)
    finally:
        loader.worker_init_fn = init_fn


def _kill_remaining_workers() -> None:
    with suppress(ValueError):  # `signal.signal` raises ValueError outside the main thread.
        # Remove torch's SIGCHLD handler, which would report a killed worker as a failure.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for worker in list(_WORKERS):
        with suppress(ValueError):  # The process object may be closed already.
            worker.kill()


@cache
def _kill_workers_at_exit(pid: int) -> None:
    """Have the workers killed before multiprocessing waits for them, once in each process.

    A finalizer runs only in the process that created it, so a forked rank needs its own.
    """
    _WORKERS.clear()  # any that are listed belong to the parent
    Finalize(None, _kill_remaining_workers, exitpriority=0)


class IgnoreStopSignals:
    """A DataLoader `worker_init_fn` that makes the worker ignore SIGINT, SIGTERM and SIGUSR1/2.

    The worker then keeps running until the training process has written its final checkpoint.

    Args:
        init_fn: The loader's original `worker_init_fn`, which is called afterwards.
    """

    def __init__(self, init_fn: Callable[[int], Any] | None) -> None:
        self._init_fn = init_fn

    def __call__(self, worker_id: int) -> None:
        for signum in STOP_SIGNALS:
            signal.signal(signum, _ignore_signal)  # unlike SIG_IGN, not inherited by subprocesses
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        if self._init_fn:
            self._init_fn(worker_id)


def _ignore_signal(*_: object) -> None:
    pass
