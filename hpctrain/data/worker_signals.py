"""Shields data-loading workers from the stop signals that are meant for their rank.

Launchers and schedulers signal all processes, but a stopping run needs its workers until it has
written its checkpoint.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing import active_children
from multiprocessing.process import BaseProcess
from multiprocessing.util import Finalize
from typing import Any
from weakref import WeakSet

FOR_THE_RANK = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)

_STARTED: WeakSet[BaseProcess] = WeakSet()
"""Workers that ignore SIGTERM, so multiprocessing cannot terminate them at exit."""


@contextmanager
def held_back() -> Iterator[None]:
    """Block stop signals in this context, so that processes started in it inherit the mask."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, FOR_THE_RANK)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def starting_workers() -> Iterator[None]:
    """Block stop signals while DataLoader workers start, and kill those workers at exit.

    The workers must use `IgnoreStopSignals` as their `worker_init_fn`.
    """
    before = active_children()
    try:
        with held_back():
            yield
    finally:  # some may run where others did not start
        _STARTED.update(worker for worker in active_children() if worker not in before)


def _kill_left() -> None:
    with suppress(ValueError):  # in another thread
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch's handler takes it for a failure
    for worker in list(_STARTED):
        with suppress(ValueError):  # closed
            worker.kill()


Finalize(None, _kill_left, exitpriority=0)  # before multiprocessing waits for them


class LeftAlone:
    """A DataLoader `worker_init_fn` that makes the worker ignore stop signals.

    Args:
        init_fn: The loader's original `worker_init_fn`, which is called afterwards.
    """

    def __init__(self, init_fn: Callable[[int], Any] | None) -> None:
        self._then = init_fn

    def __call__(self, worker_id: int) -> None:
        for signum in FOR_THE_RANK:
            signal.signal(signum, _nothing)  # unlike SIG_IGN, not inherited by subprocesses
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FOR_THE_RANK)
        if self._then:
            self._then(worker_id)


def _nothing(*_: object) -> None:
    pass
