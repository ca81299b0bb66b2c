"""Lets a failing rank give its job script more details than an exit code can hold.

Each failing rank writes one small file into a folder that the job script names for the attempt. A
rank that has only lost a peer writes none. Imports no torch or MPI.
"""

from __future__ import annotations

import faulthandler
import json
import os
import socket
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from types import TracebackType
from typing import TextIO

from hpctrain.errors import EXIT_PROCESS_LOST, warn_user
from hpctrain.host import exit_handlers
from hpctrain.host.timed_call import try_with_timeout
from hpctrain.redaction import redact_output
from hpctrain.transport.failure_detection.failed_nodes import record_own_node
from hpctrain.transport.failure_detection.failure_kinds import (
    FailureKind,
    classify_failure,
    exit_code_for_exception,
    is_hidden_by_exit,
)

REPORTS_ENV = "HPCTRAIN_REPORTS"
"""Names the attempt's folder of reports. The name ends with "-" and the attempt's number."""
OPEN_END_FILE = "open-end"
"""A marker file in the reports folder, present if hpctrain does not know when training ends."""
MIN_NODES_ENV = "HPCTRAIN_MIN_NODES"
"""Set only in a job that may continue on fewer nodes."""
ALL_NODES_FILE = "all-nodes"
"""A marker file in the reports folder, present if the run cannot resume on fewer nodes."""
CANNOT_CONNECT = "the nodes cannot reach each other"
"""Begins the `origin` of a failure in MPI's first messages."""
_KILLED_FILE = "killed"
"""A marker file that the job script creates when srun reports a killed rank."""
_POLL_S = 0.1
_SIMULTANEOUS_S = 1.0
"""A crash more than this long after the first one counts as its consequence."""
_WRITE_TIMEOUT_S = 5.0
_MAX_TRACEBACK_CHARS = 20_000


@dataclass(frozen=True)
class FailureReport:
    """Describes the failure of one rank."""

    kind: FailureKind
    exit_code: int
    host: str
    step: int | None = None
    """The number of completed steps, or None before the first step and after the last."""
    origin: str = ""
    """The exception's type, file and line. The message is left out, since it may vary."""
    traceback: str = ""
    is_after_loop: bool = False
    """True if a training loop has ended, and no other has begun."""


@dataclass
class _Progress:
    step: int | None = None
    has_trained: bool = False
    has_failed: bool = False
    exit_code: int = 0
    hidden_error: BaseException | None = None
    excuse: Callable[[BaseException], bool] | None = None


_progress = _Progress()


def note_step(step: int | None) -> None:
    """Remember the number of completed steps for a report; None once training has ended."""
    _progress.step = step
    _progress.has_trained = True


def record_exit_code(code: int) -> None:
    """Record the code with which the script is exiting, or 0 if it continues."""
    _progress.exit_code = code
    _progress.hidden_error = None


def excuse_hidden_errors(excuse: Callable[[BaseException], bool]) -> None:
    """Register a predicate for exceptions that a framework catches and turns into `sys.exit(1)`.

    If `excuse` returns True for such an exception, the exit code becomes 0.
    """
    _progress.excuse = excuse


def record_exit(request: SystemExit) -> None:
    """Record an exit's code and, in a job, any exception that a framework turned into it."""
    known_error = _progress.hidden_error  # `hpctrain run` sees the same exit a second time
    record_exit_code(exit_code_for_exception(request))
    # A SystemExit has no `__context__` until it is raised.
    error = request.__context__ or sys.exc_info()[1]
    # Frameworks such as Hydra catch an exception and call `sys.exit(1)`.
    if request.code == 1 and error and os.environ.get(REPORTS_ENV) and is_hidden_by_exit(error):
        _progress.hidden_error = error
        if error is not known_error and _progress.excuse and _progress.excuse(error):
            request.code = 0  # change the code now, since an atexit handler cannot
            record_exit_code(0)


def get_hidden_error() -> BaseException | None:
    """Return the exception that a framework has turned into the recorded exit, if any."""
    return _progress.hidden_error


def recorded_exit_code() -> int:
    """Return the code with which the script is exiting, or 0 if none was recorded."""
    return _progress.exit_code


def report_failure(error: BaseException) -> None:
    """Tell the job script, if there is one, that an exception ends this rank."""
    _progress.has_failed = True
    kind = classify_failure(error)
    if kind != "lost":
        try_with_timeout(lambda: _report_exception(error, kind), _WRITE_TIMEOUT_S)


def report_stall(text: str, kind: FailureKind = "lost") -> None:
    """Tell the job script, if there is one, that all ranks have stalled."""
    report = FailureReport(kind, EXIT_PROCESS_LOST, socket.gethostname(), origin=text)
    try_with_timeout(lambda: _write_report(report), _WRITE_TIMEOUT_S)


@contextmanager
def report_if_killed(text: str) -> Iterator[None]:
    """Tell the job script this reason if the process dies in the block; "" tells it nothing."""
    # The name sorts last, so a report that a rank has written itself comes first.
    file = _create_file("~if-killed.json") if text else None
    if file:
        with suppress(OSError), file:
            report = FailureReport("lost", EXIT_PROCESS_LOST, socket.gethostname(), origin=text)
            json.dump(asdict(report), file)
    try:
        yield
    finally:
        if file:
            with suppress(OSError):
                os.unlink(file.name)


def report_open_end() -> None:
    """Tell the job script, if there is one, that this training may never end."""
    if file := _create_file(OPEN_END_FILE):
        file.close()


def report_need_for_all_nodes() -> None:
    """Tell the job script, if there is one, that this run cannot resume on fewer nodes."""
    if file := _create_file(ALL_NODES_FILE):
        file.close()


def report_crashes() -> None:
    """In a job, make a fatal signal dump this rank's stacks into the reports folder."""
    if faulthandler.is_enabled():
        return  # faulthandler is already set up, perhaps by the script; keep its output file
    if file := _create_file(f"{socket.gethostname()}-{os.getpid()}.crash"):
        faulthandler.enable(file)


def report_early_failures() -> None:
    """Report how a script fails before it starts MPI, whose abort guard then takes over."""
    print_exception = sys.excepthook

    def report_and_exit(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        # init_process_group buffers stderr until the hook returns, and this hook may exit instead.
        sys.stderr = sys.__stderr__
        print_exception(kind, error, trace)
        report_failure(error)
        if exit_code_for_exception(error) == EXIT_PROCESS_LOST:
            raise SystemExit(EXIT_PROCESS_LOST)

    sys.excepthook = report_and_exit
    exit_handlers.register(_report_exit)
    report_crashes()


def wait_unless_rank_was_killed(timeout_s: float) -> None:
    """Wait for `timeout_s`, or until the job script says that a rank was killed."""
    folder = os.environ.get(REPORTS_ENV)
    if not folder:
        time.sleep(timeout_s)
        return
    deadline_s = time.monotonic() + timeout_s

    def poll() -> None:
        while time.monotonic() < deadline_s and not os.path.exists(Path(folder, _KILLED_FILE)):
            time.sleep(_POLL_S)

    try_with_timeout(poll, timeout_s)


def read_reports(folder: Path) -> list[FailureReport]:
    """Read the reports of an attempt.

    Raises:
        OSError: The file system has failed.
    """
    try:
        paths = sorted(path for path in folder.iterdir() if path.suffix == ".json")
    except FileNotFoundError:
        return []
    reports = []
    for path in paths:
        with suppress(ValueError, TypeError):  # the rank was killed while writing its report
            reports.append(FailureReport(**json.loads(path.read_bytes())))
    return reports + _read_first_crashes(folder)


def _read_first_crashes(folder: Path) -> list[FailureReport]:
    paths = [path for path in folder.glob("*.crash") if path.stat().st_size]
    times_s = {path: path.stat().st_mtime for path in paths}
    first_s = min(times_s.values(), default=0)
    reports = []
    for path, time_s in times_s.items():
        if time_s <= first_s + _SIMULTANEOUS_S:
            stacks = path.read_text("ascii", "replace")
            host = path.stem.rpartition("-")[0]  # the file is named HOST-PID.crash
            origin = f"a rank on {host} crashed ({stacks.splitlines()[0]})"
            reports.append(
                FailureReport("crash", exit_code=0, host=host, origin=origin, traceback=stacks)
            )
    return reports


def _report_exception(error: BaseException, kind: FailureKind) -> None:
    origin = type(error).__name__
    if frames := list(traceback.walk_tb(error.__traceback__)):
        frame, line = frames[-1]
        # Leave out the folder, since compiled code is in a new one in each attempt.
        origin += f" in {Path(frame.f_code.co_filename).name}:{line}"
    text = redact_output("".join(traceback.format_exception(error)))[-_MAX_TRACEBACK_CHARS:]
    code = exit_code_for_exception(error)
    step = _progress.step
    is_after_loop = _progress.has_trained and step is None
    host = socket.gethostname()
    _write_report(FailureReport(kind, code, host, step, origin, text, is_after_loop))
    if kind == "device":
        record_own_node()  # a queued job script may read only the file of failed nodes


def _report_exit() -> None:
    """Report an exit that hides an exception, or that comes before any training."""
    if error := _progress.hidden_error:
        report_failure(error)
        if classify_failure(error) == "lost":
            # A lost peer produces no report, so only the exit code can tell the job script. The
            # script's own atexit handlers have already run.
            os._exit(EXIT_PROCESS_LOST)
    elif not _progress.has_trained and not _progress.has_failed:
        _write_report(FailureReport("exit", exit_code=0, host=socket.gethostname()))


def _write_report(report: FailureReport) -> None:
    if file := _create_file(f"{report.host}-{os.getpid()}.json"):
        try:
            with file:
                json.dump(asdict(report), file)
        except OSError as error:
            warn_user(f"the job script learns only the exit code of this failure: {error}")


def _create_file(name: str) -> TextIO | None:
    """Open a new file among the attempt's reports; None outside a job, or if that fails."""
    folder = os.environ.get(REPORTS_ENV)
    if not folder:
        return None
    try:
        os.makedirs(folder, exist_ok=True)
        return open(Path(folder, name), "x")
    except FileExistsError:
        pass  # the rank's first failure is the cause of any later one
    except OSError as error:
        warn_user(f"the job script will learn only the exit code of this rank: {error}")
    return None
