"""Abort all ranks when one rank fails, and print its error once.

With plain mpi4py, a job hangs forever when one rank raises while the others wait for it in a
collective. This module does not import MPI: it is given a function that aborts all ranks.
"""

from __future__ import annotations

import contextlib
import io
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import NoReturn, Protocol

from hpctrain import errors
from hpctrain.transport.failure_detection.exit_timeout import EXIT_TIMEOUT_ENV, read_exit_timeout_s
from hpctrain.transport.failure_detection.failure_kinds import (
    KERNEL_ADVICE,
    classify_failure,
    exit_code_for_exception,
)
from hpctrain.transport.failure_detection.failure_reports import (
    get_hidden_error,
    recorded_exit_code,
    report_failure,
    wait_unless_rank_was_killed,
)

log = logging.getLogger(__name__)

_Hook = Callable[..., object]
_PRINTING_PACKAGES = ("hpctrain", "torch", "typer", "exceptiongroup", "apport_python_hook")
"""Packages that install an exception hook without being asked."""
_HOOK_TIMEOUT_S = 10.0
_CLEAN_EXIT_TIMEOUT_S = 60.0
_SAME_ERROR_TIMEOUT_S = 3.0
"""Time that a rank with one of the `_USER_ERRORS` waits for the others to raise it too."""
_DELAY_PER_RANK_S = 0.3
_MAX_DELAY_S = 1.0
_NONZERO_RANK_DELAY_S = 5.0
"""Time that the other ranks give rank 0 to report an `HpctrainError` first. Usually all ranks raise
the same error, and on a busy machine any of them may get there first.
"""
_PEER_LOSS_DELAY_S = 3.0
"""Time to wait before aborting because a peer was lost.

If that peer is ending with an exception, it aborts first, and the job gets its exit code. The wait
ends early if the peer is known to have been killed.
"""

_USER_ERRORS = (errors.UsageError, errors.ConfigError, errors.DataError)
"""Errors on which the ranks exit normally if all raise the same one, because the output of
MPI_Abort would bury the message.
"""


def _format_error(error: BaseException) -> str:
    return errors.add_locale_advice(f"{type(error).__name__}: {error}")


def _report_exit_code(code: int) -> None:
    """Tell the job script of a deliberate exit with an error, which it does not retry."""
    if code not in (errors.EXIT_COMPLETE, errors.EXIT_STOPPED):
        report_failure(SystemExit(code))


def _find_script_hook(hook: _Hook | None) -> _Hook | None:
    """Return the exception hook that the user's script has installed, or None.

    The hooks of `_PRINTING_PACKAGES` are skipped, since they repeat the traceback on every rank.
    """
    while str(getattr(hook, "__module__", "")).partition(".")[0] in _PRINTING_PACKAGES:
        # Such a hook may wrap the script's, as that of `init_process_group` does.
        cells = getattr(hook, "__closure__", None) or ()
        hook = next((cell.cell_contents for cell in cells if callable(cell.cell_contents)), None)
    return None if hook in (sys.__excepthook__, threading.__excepthook__) else hook


class _Exits(Protocol):
    """Describes `mpi.exit_channel.ExitChannel`, which cannot be imported without MPI."""

    @property
    def is_open(self) -> bool: ...
    @property
    def largest_code(self) -> int: ...
    def wait_for_same_error(self, text: str, timeout_s: float) -> bool: ...
    def wait_for_end(self, code: int, timeout_s: float = ...) -> bool: ...
    def announce_code(self, code: int) -> None: ...
    def receive_neighbor_code(self) -> int: ...


class AbortAllRanksGuard:
    """Exception handler that terminates all ranks when one rank fails.

    Args:
        label: Prefix of every printed line, such as "rank 1/4 host".
        rank: This rank. Higher ranks wait before they print, so that an error raised on all ranks
            is printed by the lowest.
        abort_all: Terminates all ranks immediately with an exit code (MPI_Abort).
        exits: Tells whether the other ranks are exiting too.
    """

    def __init__(
        self,
        *,
        label: str,
        rank: int,
        abort_all: Callable[[int], None],
        exits: _Exits,
    ) -> None:
        self.before_abort: list[Callable[[int], None]] = []
        """Callbacks that get the exit code before all ranks end, since MPI_Abort skips atexit."""
        self.on_peer_failure: Callable[[int], None] = lambda code: None
        """Called with another rank's error code if this rank's program has ended successfully."""
        self.is_clean_exit: Callable[[BaseException], bool] = lambda error: False
        """Predicate that marks an uncaught exception of the main thread as a normal exit."""
        self._label = label
        self._rank = rank
        self._abort_all = abort_all
        self._exits = exits
        self._exit_timeout_s = read_exit_timeout_s()
        self._lock = threading.Lock()
        self._script_hook: _Hook | None = None
        self._script_thread_hook: _Hook | None = None
        self._has_seen_exception = False

    def install_excepthooks(self) -> None:
        """Set `sys.excepthook` and `threading.excepthook` to end all ranks on an error. Local."""
        self._script_hook = _find_script_hook(sys.excepthook)
        self._script_thread_hook = _find_script_hook(threading.excepthook)
        sys.excepthook = self._main_thread_excepthook
        threading.excepthook = self._worker_thread_excepthook

    def abort_all_ranks(
        self, code: int, message: str | None = None, delay_s: float | None = None
    ) -> NoReturn:
        """Print an error message, and terminate all ranks with the exit code `code`. Local.

        Each line of the message is prefixed with this rank's label, and all output is flushed
        first.

        Args:
            code: The exit code.
            message: Error text, which may have several lines.
            delay_s: Time to wait first. By default a short delay that grows with the rank.
        """
        # Only one thread may abort; a second one would cut the first one's message short.
        self._lock.acquire()
        if delay_s is None:
            delay_s = min(_DELAY_PER_RANK_S * self._rank, _MAX_DELAY_S)
        time.sleep(delay_s)
        self._print_error_and_flush_logs(message, code)
        self._abort_all(code or errors.EXIT_INTERNAL)
        raise SystemExit(code or errors.EXIT_INTERNAL)

    def _print_error_and_flush_logs(self, message: str | None, code: int) -> None:
        """Print the error message and flush all output, just before the process ends.

        The `before_abort` callbacks are run in between, since MPI_Abort skips atexit handlers.
        """
        if message:
            lines = message.rstrip("\n").split("\n")
            labeled = "\n".join(f"[{self._label}] {line}" for line in lines)
            print(errors.make_printable(labeled), file=sys.stderr)
            log.info("%s", message.rstrip())  # a warning would be printed a second time
        for callback in self.before_abort:
            with contextlib.suppress(Exception):
                callback(code)
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()

    @contextlib.contextmanager
    def abort_on_error(self) -> Iterator[None]:
        """Return a context manager that aborts all ranks if its block raises. Local.

        Put it around a program's main function. An exit with a non-zero code aborts too, unless all
        ranks exit within the exit timeout: then the code is kept and nothing is aborted.
        """
        try:
            yield
        except SystemExit as request:
            message = request.code if isinstance(request.code, str) else None
            self.abort_unless_all_exit(exit_code_for_exception(request), message)
            raise
        except BaseException as error:
            # After any exception, the other ranks must not be left waiting.
            self._exit_together_or_abort(error)

    def abort_unless_all_exit(self, code: int, message: str | None = None) -> None:
        """Abort all ranks if this rank is about to exit with an error while others continue.

        Returns if `code` is 0, or if all ranks call this within the exit timeout. Local.
        """
        self.abort_after_hidden_exception()
        _report_exit_code(code)
        if code and self._exits.is_open:
            self._exits.announce_code(code)
            # The empty text matches on all ranks, even if their exit codes differ.
            if not self._exits.wait_for_same_error("", self._exit_timeout_s):
                self._abort_after_lone_exit(code, message)
            self._exits.announce_code(0)  # the script may still catch this exit

    def wait_for_others_at_exit(self) -> None:
        """Wait until all ranks end, and abort them after a timeout if this one failed. Collective.

        The others may be saving a model, but they may also be waiting for this rank.
        """
        if not self._exits.is_open:
            return
        error = self._find_missed_exception()
        code = recorded_exit_code()
        if error and not code:
            code = 1  # Python's code for an exception
        if not code:
            self._exits.wait_for_end(0)
            if self._exits.largest_code:
                self.on_peer_failure(self._exits.largest_code)
            return
        if error:
            report_failure(error)
        self._exits.announce_code(code)
        if not self._exits.wait_for_end(code, self._exit_timeout_s):
            # Report the code only after the timeout. The exit may be just a reaction to the SIGTERM
            # that follows another rank's death.
            _report_exit_code(code)
            self._abort_after_lone_exit(code)

    def _abort_after_lone_exit(self, code: int, message: str | None = None) -> NoReturn:
        reason = message or f"exits with code {code}"
        self.abort_all_ranks(
            code,
            f"{reason} while other ranks continue; ending all ranks after "
            f"{self._exit_timeout_s:g} s. If they need longer to save, raise {EXIT_TIMEOUT_ENV}",
        )

    def _wait_for_code_of_lost_peer(self) -> None:
        """Give a lost peer time to abort, or abort with its code if it is waiting at its exit.

        Such a peer looks lost because its script has destroyed the process group.
        """
        wait_unless_rank_was_killed(_PEER_LOSS_DELAY_S / 2)
        # Only the peer's neighboring ranks learn its code, so they must abort before the others do.
        if self._exits.is_open and (code := self._exits.receive_neighbor_code()):
            _report_exit_code(code)
            message = f"needs a rank that has exited with code {code}; ending all ranks"
            self.abort_all_ranks(code, message)
        wait_unless_rank_was_killed(_PEER_LOSS_DELAY_S / 2)

    def abort_with_exception(self, error: BaseException) -> NoReturn:
        """Print an exception and end all ranks with its exit code. Local."""
        report_failure(error)  # before any delay, in which another rank may abort this one
        code = exit_code_for_exception(error)
        error = errors.explain_outage(error)
        if isinstance(error, errors.HpctrainError):
            delay_s = _NONZERO_RANK_DELAY_S if self._rank > 0 else 0.0
            self.abort_all_ranks(code, _format_error(error), delay_s)
        text = "".join(traceback.format_exception(error))
        if classify_failure(error) == "gpu":
            text += KERNEL_ADVICE
        elif classify_failure(error) == "lost":
            self._wait_for_code_of_lost_peer()
            text += (
                "another process of this run died or did not answer: ending all ranks; the run can "
                "resume from its last checkpoint"
            )
        self.abort_all_ranks(code, text)

    def abort_after_hidden_exception(self) -> None:
        """Abort if a framework has turned an exception into this rank's exit. Local."""
        if error := get_hidden_error():
            self.abort_with_exception(error)

    def abort_after_missed_exception(self) -> None:
        """At exit, abort if an exception went only to a hook that the script set later. Local."""
        if error := self._find_missed_exception():
            self.abort_with_exception(error)

    def _find_missed_exception(self) -> BaseException | None:
        error: BaseException | None = getattr(sys, "last_value", None)  # the last uncaught one
        is_interactive = hasattr(sys, "ps1")  # such a session continues after an exception
        if error is None or is_interactive or self._has_seen_exception:
            return None
        return None if self.is_clean_exit(error) else error

    def begin_clean_exit(self, error: BaseException) -> bool:
        """Return True if an exception counts as a normal exit, and start a timeout for that exit.

        Local.
        """
        if not self.is_clean_exit(error):
            return False
        # The others may still wait for this rank.
        message = f"other ranks did not end within {_CLEAN_EXIT_TIMEOUT_S:g} s"
        args = (errors.EXIT_PROCESS_LOST, message)
        timer = threading.Timer(_CLEAN_EXIT_TIMEOUT_S, self.abort_all_ranks, args)
        timer.daemon = True
        timer.start()
        return True

    def _call_script_hook(self, hook: _Hook, error: BaseException, *arguments: object) -> None:
        """Call the script's own exception hook, and abort if it takes too long."""
        timer = threading.Timer(_HOOK_TIMEOUT_S, self.abort_with_exception, (error,))
        try:
            report_failure(error)  # another rank may abort this one meanwhile
            timer.start()
            with contextlib.suppress(SystemExit):  # the exception decides the exit code
                hook(*arguments)
        except BaseException:  # a failing hook must not prevent the abort
            traceback.print_exc()
        timer.cancel()

    def _exit_together_or_abort(self, error: BaseException) -> NoReturn:
        """End the job after an uncaught exception, by a normal exit or by aborting all ranks.

        The exit is normal only if all ranks raised the same usage, configuration or data error.
        """
        is_common_user_error = isinstance(error, _USER_ERRORS) and self._exits.wait_for_same_error(
            _format_error(error), _SAME_ERROR_TIMEOUT_S
        )
        if is_common_user_error:
            message = _format_error(error) if self._rank == 0 else None
            code = exit_code_for_exception(error)
            report_failure(error)
            self._print_error_and_flush_logs(message, code)
            raise SystemExit(code)
        self.abort_with_exception(error)

    def _main_thread_excepthook(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        self._has_seen_exception = True
        if isinstance(sys.stderr, io.StringIO):
            # init_process_group wraps this hook and buffers stderr until the hook returns. This
            # hook never returns, so restore the real stderr.
            sys.stderr = sys.__stderr__
        if self.begin_clean_exit(error):
            raise SystemExit(0)  # Python then ends as after `sys.exit()`
        if self._script_hook:
            self._call_script_hook(self._script_hook, error, kind, error, trace)
        self._exit_together_or_abort(error)

    def _worker_thread_excepthook(self, args: threading.ExceptHookArgs) -> None:
        if args.exc_value is None or isinstance(args.exc_value, SystemExit):
            return
        if self._script_thread_hook:
            self._call_script_hook(self._script_thread_hook, args.exc_value, args)
        report_failure(args.exc_value)
        thread = args.thread.name if args.thread else "?"
        text = "".join(traceback.format_exception(args.exc_value))
        code = exit_code_for_exception(args.exc_value)
        self.abort_all_ranks(code, f"in thread {thread}:\n{text}")
