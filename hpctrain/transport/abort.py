"""The abort guard: a rank that fails says so once and takes all ranks down with it.

Plain mpi4py hangs for ever when one rank raises while the others wait for it.
Knows MPI only as a function that aborts all ranks.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import NoReturn

from hpctrain.errors import (
    EXIT_INTERNAL,
    EXIT_PROCESS_LOST,
    ConfigError,
    DataError,
    HpctrainError,
    UsageError,
    printable,
)
from hpctrain.transport.peer_failure import is_lost_process

log = logging.getLogger(__name__)

_EXIT_INTERRUPTED = 130
_ALL_DONE_S = 60.0
_HEAD_START_S = 0.3
_LONGEST_HEAD_START_S = 1.0
_OF_RANK_0_S = 5.0
"""As long rank 0 alone may speak of an error of ours: as a rule all ranks have the same one, and on
a busy machine any of them may be first."""
_AFTER_LOSS_S = 3.0
"""A rank waits so long after the loss of another one. If that rank is ending with an exception of
its own, it aborts first, and its exit code counts."""

_MISTAKES = (UsageError, ConfigError, DataError)
"""Where all ranks find the same one they leave together: MPI_Abort would bury it in its words."""


def exit_code_of(error: BaseException) -> int:
    """The process's exit code for an exception. Local."""
    if isinstance(error, SystemExit):
        if error.code is None or isinstance(error.code, int):
            return error.code or 0
        return 1
    if isinstance(error, HpctrainError):
        return error.exit_code
    if isinstance(error, KeyboardInterrupt):
        return _EXIT_INTERRUPTED
    return EXIT_PROCESS_LOST if is_lost_process(error) else EXIT_INTERNAL


def _with_type(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


class AbortGuard:
    """Turns the failure of one rank into the end of all.

    Args:
        label: "rank 1/4 host", put before what is printed.
        rank: This rank; higher ranks wait before they speak, so that an error which all ranks have
            is printed by the lowest.
        abort_all: Ends all ranks with an exit code, at once (MPI_Abort).
        all_leave: Blocks until all ranks have called it with the same word (True), or have not, or
            its patience ends (False).
    """

    def __init__(
        self,
        *,
        label: str,
        rank: int,
        abort_all: Callable[[int], None],
        all_leave: Callable[[str], bool],
    ) -> None:
        self.before_abort: list[Callable[[int], None]] = []
        """Called with the exit code before all ranks end: MPI_Abort skips atexit."""
        self.is_no_failure: Callable[[BaseException], bool] = lambda error: False
        """Asked of what escapes from the main thread: whether the process is done all the same."""
        self._label = label
        self._rank = rank
        self._abort_all = abort_all
        self._all_leave = all_leave
        self._lock = threading.Lock()

    def install(self) -> None:
        """Catch what escapes from the main thread and from every other one. Local."""
        sys.excepthook = self._on_exception
        threading.excepthook = self._on_thread_exception

    def abort(
        self, code: int, message: str | None = None, head_start_s: float | None = None
    ) -> NoReturn:
        """Print `message` with this rank's label, flush, and end all ranks with `code`. Local.

        Args:
            code: The exit code.
            message: Several lines are legal.
            head_start_s: Wait so long before; None: a moment, longer on higher ranks.
        """
        # Only one thread may abort; a second one would cut the first one's message short.
        self._lock.acquire()
        if head_start_s is None:
            head_start_s = min(_HEAD_START_S * self._rank, _LONGEST_HEAD_START_S)
        time.sleep(head_start_s)
        self._say(message, code)
        self._abort_all(code or EXIT_INTERNAL)
        raise SystemExit(code or EXIT_INTERNAL)

    def _say(self, message: str | None, code: int) -> None:
        """The last that this rank has to say: nothing may be left in a buffer."""
        if message:
            lines = message.rstrip("\n").split("\n")
            labelled = "\n".join(f"[{self._label}] {line}" for line in lines)
            print(printable(labelled), file=sys.stderr)
            log.info("%s", message.rstrip())  # a warning would be printed a second time
        for callback in self.before_abort:
            with contextlib.suppress(Exception):
                callback(code)
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()

    @contextlib.contextmanager
    def guarded(self) -> Iterator[None]:
        """Put around a program's main function. Local.

        An exception inside aborts all ranks. An exit with a non-zero code does so too, unless all
        ranks exit within a few seconds: then the code is kept and nothing is aborted.
        """
        try:
            yield
        except SystemExit as leaving:
            said = leaving.code if isinstance(leaving.code, str) else None
            self.leave(exit_code_of(leaving), said)
            raise
        except BaseException as error:  # whatever it is, the others must not wait
            self._report(error)

    def leave(self, code: int, said: str | None = None) -> None:
        """Before this rank exits with `code`: end all ranks if others go on. Local.

        Returns where the code is 0, or where all ranks come here within a few seconds.
        """
        if code and not self._all_leave(""):
            what = said or f"exits with code {code}"
            self.abort(code, f"{what} while other ranks go on; ending all ranks")

    def abort_for(self, error: BaseException) -> NoReturn:
        """Print an exception and end all ranks with its exit code. Local."""
        code = exit_code_of(error)
        if isinstance(error, HpctrainError):
            self.abort(code, _with_type(error), _OF_RANK_0_S if self._rank else 0.0)
        text = "".join(traceback.format_exception(error))
        if code == EXIT_PROCESS_LOST:
            time.sleep(_AFTER_LOSS_S)
            text += (
                "another process of this run died or did not answer: ending all ranks; the run can "
                "resume from its last checkpoint"
            )
        self.abort(code, text)

    def _report(self, error: BaseException) -> NoReturn:
        if isinstance(error, _MISTAKES) and self._all_leave(_with_type(error)):
            self._say(_with_type(error) if self._rank == 0 else None, error.exit_code)
            raise SystemExit(error.exit_code)
        self.abort_for(error)

    def _on_exception(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        if self.is_no_failure(error):
            # Python then ends as after `sys.exit()`. The others may still wait for this rank.
            late = f"other ranks did not end within {_ALL_DONE_S:g} s"
            timer = threading.Timer(_ALL_DONE_S, self.abort, (EXIT_INTERNAL, late))
            timer.daemon = True
            timer.start()
            raise SystemExit(0)
        self._report(error)

    def _on_thread_exception(self, args: threading.ExceptHookArgs) -> None:
        if args.exc_value is None or isinstance(args.exc_value, SystemExit):
            return
        thread = args.thread.name if args.thread else "?"
        text = "".join(traceback.format_exception(args.exc_value))
        self.abort(exit_code_of(args.exc_value), f"in thread {thread}:\n{text}")
