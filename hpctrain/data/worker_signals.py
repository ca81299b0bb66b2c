"""Signals that ask a run to stop are meant for the rank, not for the processes that read its data.

Launchers and schedulers send them to all processes, and a run that is asked to stop needs its
workers until it has saved.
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
"""Workers that take no SIGTERM, with which multiprocessing would end them."""


@contextmanager
def held_back() -> Iterator[None]:
    """Processes started here, and those forked from them, hear none of the rank's signals."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, FOR_THE_RANK)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def starting_workers() -> Iterator[None]:
    """Around what starts workers that call `LeftAlone`; they end with this process, or before."""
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
    """A DataLoader's `worker_init_fn`: such signals do nothing to a worker.

    Args:
        then: The loader's own function.
    """

    def __init__(self, then: Callable[[int], Any] | None) -> None:
        self._then = then

    def __call__(self, number: int) -> None:
        for asked in FOR_THE_RANK:
            signal.signal(asked, _nothing)  # programs that the worker starts do hear them
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FOR_THE_RANK)
        if self._then:
            self._then(number)


def _nothing(*_: object) -> None:
    pass
