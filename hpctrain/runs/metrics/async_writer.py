"""Rank 0's file work, done beside the training: no step waits for a slow file system."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from hpctrain.runs.checkpoint.atomic_io import reason
from hpctrain.runs.io_timeout import ended, until

log = logging.getLogger(__name__)

Work = Callable[[], None]
_WHAT = "writing the record, the status and the like"

Ask = Callable[[Work], None]
"""Has a piece of work done, soon or at once."""


def at_once(work: Work) -> None:
    """Local. Do the work now: for who has no `Writer`."""
    work()


class Writer:
    """Does pieces of work one after the other, in the order asked for, in a thread of its own.

    Work is a function that writes all there is to write; asked for again before it began, it is
    done once. So what waits here is bounded by the number of such functions, and each of them
    bounds what it holds. Use it in a `with` block: leaving it waits until all is done.

    Args:
        hold: Called before each piece. Where it raises, the piece is left out, since nothing may be
            written then; it is done when it is asked for the next time.
    """

    def __init__(self, hold: Work) -> None:
        self._hold = hold
        self._asked: dict[Work, None] = {}
        self._given = 0
        """How often something was asked for, and up to which of these all is done."""
        self._done = 0
        self._closing = False
        self._error: Exception | None = None
        self._warned = False
        self._changed = threading.Condition()
        # Daemon: a run that dies of an error must not wait for a slow disk.
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)

    def ask(self, work: Work) -> None:
        """Have `work` done. Local, any thread; never waits for a file.

        Raises:
            Exception: what an earlier piece of work raised.
        """
        with self._changed:
            self._asked[work] = None
            self._given += 1
            self._changed.notify_all()
        self._tell()

    def wait(self) -> None:
        """Return when all that was asked for until now is done. Local, any other thread.

        Raises:
            Exception: what a piece of work raised.
            WriteError: the file system does not answer.
        """
        given = self._given

        def done(within_s: float) -> bool:
            with self._changed:
                return self._changed.wait_for(lambda: self._done >= given, within_s)

        until(done, _WHAT)
        self._tell()

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._changed:
            self._closing = True
            self._changed.notify_all()
        until(ended(self._thread), _WHAT)
        if self._error is not error:
            self._tell()

    def _tell(self) -> None:
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._asked or self._closing)
                if not self._asked:
                    return
                asked, self._asked, given = self._asked, {}, self._given
            for work in asked:
                self._do(work)
            with self._changed:
                self._done = given
                self._changed.notify_all()

    def _do(self, work: Work) -> None:
        try:
            self._hold()
        except OSError as error:
            if not self._warned:
                log.warning("the run folder's claim is not renewed: %s; data wait", reason(error))
            self._warned = True
            return
        except Exception as error:  # the loop must hear of it
            self._error = error
            return
        try:
            work()
        except Exception as error:  # likewise
            self._error = self._error or error
