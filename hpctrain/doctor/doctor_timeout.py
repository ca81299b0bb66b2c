"""Timeout that aborts `hpctrain doctor` if the network or a file system hangs."""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hpctrain.errors import EXIT_BACKEND

_NONZERO_RANK_DELAY_S = 5.0


class AbortOnTimeoutTimer:
    """Timer that aborts all ranks if the cluster diagnostics (`hpctrain doctor`) hang.

    Before that, it prints which test was running.

    It runs on every rank, and expires first on rank 0.

    Args:
        rank: This rank according to the launcher.
        limit_s: Time after which all ranks are aborted with exit code 69.
    """

    def __init__(self, rank: int, limit_s: float) -> None:
        self.stage = "local checks"
        """The stage that this rank is in, for the timeout message."""
        self.abort: Callable[[int], object] = os._exit
        """Aborts all ranks, or only this process as long as MPI is not initialized."""
        self._rank = rank
        self._limit_s = limit_s
        # The other ranks wait longer, so that usually only rank 0 prints the message.
        self._local_limit_s = limit_s
        if rank > 0:
            self._local_limit_s += _NONZERO_RANK_DELAY_S
        self._timer = threading.Timer(self._local_limit_s, self._print_timeout_and_abort)
        self._timer.daemon = True
        self._timer.start()

    def cancel(self) -> None:
        """Cancel the timer that would abort the job, once the diagnostics are done."""
        self._timer.cancel()

    @contextmanager
    def limit_mpi_init_time(self) -> Iterator[None]:
        """Return a context manager that ends the process if MPI_Init hangs inside it.

        No Python thread runs during MPI_Init, not even the timer. So a process that hangs there is
        ended by faulthandler, with exit code 1 and a stack trace.
        """
        self.stage = "starting MPI"
        stream = sys.__stderr__
        if stream is None:
            yield
            return
        # Wait one second longer than the Python timer, so that the timer fires first if its thread
        # can run.
        faulthandler.dump_traceback_later(self._local_limit_s + 1, exit=True, file=stream)
        try:
            yield
        finally:
            faulthandler.cancel_dump_traceback_later()

    def _print_timeout_and_abort(self) -> None:
        text = (
            f"hpctrain: doctor was not done after {self._limit_s:.0f} s: rank {self._rank} was at "
            f"{self.stage}; the ranks cannot reach each other, or a file system hangs. --limit "
            "gives it more time\n"
        )
        if sys.__stderr__ is not None:
            sys.__stderr__.write(text)
            sys.__stderr__.flush()
        self.abort(EXIT_BACKEND)
