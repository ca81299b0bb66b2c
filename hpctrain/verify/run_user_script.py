"""Run the user's script inside this process as `python` would, and exit afterwards."""

from __future__ import annotations

import os
import runpy
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from hpctrain.errors import EXIT_STOPPED
from hpctrain.transport.failure_detection.thread_stacks import get_all_thread_stacks
from hpctrain.verify.trace_recorder import UnsupportedScriptError
from hpctrain.verify.training_trace import TrainingTrace, save_atomic, user_code_location

_VERIFY_FOLDER = str(Path(__file__).parent)
_HARNESS_PATHS = (_VERIFY_FOLDER, "<frozen runpy>", runpy.__file__)
_PEER_TIMEOUT_S = 30.0
"""Seconds that a finished rank waits for the others' traces, since its exit would kill them.

After an error it waits a tenth of this, since the others may be blocked on this rank.
"""


class TrainingRecorder(Protocol):
    """The interface of an object that records a script's training and exits its process."""

    last_progress_s: float
    """The monotonic time at which the script last made progress."""
    end: Callable[[], None]

    @property
    def trace(self) -> TrainingTrace:
        """The training steps, and any error, recorded of the user's script so far."""

    @property
    def is_in_final_steps(self) -> bool:
        """True if so few optimizer steps remain that a crash now leaves the recording usable."""


def run_and_record_script(argv: Sequence[str], recorder: TrainingRecorder, limit_s: float) -> None:
    """Run the user's script in this process as `python` would, and record how it ended. Local.

    The script is given as `train.py --lr 0.1` or `-m package.train`.

    Args:
        argv: The script and its arguments.
        recorder: Records the script's steps.
        limit_s: Seconds without progress after which the script counts as hung.
    """
    threading.Thread(target=_exit_on_hang, args=(recorder, limit_s), daemon=True).start()
    try:
        if argv[0] == "-m":
            sys.argv = [*argv[1:]]
            sys.path[0] = str(Path.cwd())
            runpy.run_module(argv[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = [*argv]
            sys.path[0] = str(Path(argv[0]).absolute().parent)
            runpy.run_path(argv[0], run_name="__main__")
    except UnsupportedScriptError as reason:
        recorder.trace.error = str(reason)
    except BaseException as error:
        is_clean_exit = isinstance(error, SystemExit) and error.code in (None, 0, EXIT_STOPPED)
        if not is_clean_exit:
            _record_script_error(error, recorder)
    recorder.end()


def _record_script_error(error: BaseException, recorder: TrainingRecorder) -> None:
    """Store an exception of the user's script, with its line, for the verification report."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    summary = f"{type(error).__name__}: {error}".splitlines()[0]
    text = f"it ends at {user_code_location(frames[-1])} with {summary}"
    if recorder.is_in_final_steps:
        prefix = "the last updates were not compared: after a shortened epoch"
        recorder.trace.unfinished = f"{prefix} {text}"
        return
    recorder.trace.error = text
    if frames[-1].f_code.co_filename.startswith(_VERIFY_FOLDER):
        traceback.print_exc()
    else:
        recorder.trace.raised.append((time.monotonic(), _format_user_traceback(error)))


def write_trace_and_exit(trace: TrainingTrace, folder: Path, rank: int, size: int) -> None:
    """Save this rank's recorded training steps, wait for the other ranks' files, and exit.

    Collective.
    """
    save_atomic(trace, folder / f"rank-{rank}")
    deadline_s = time.monotonic() + (_PEER_TIMEOUT_S / 10 if trace.error else _PEER_TIMEOUT_S)
    others = [folder / f"rank-{peer}" for peer in range(size)]
    while time.monotonic() < deadline_s and not all(path.exists() for path in others):
        time.sleep(0.02)
    exit_immediately(1 if trace.error else 0)


def _format_user_traceback(error: BaseException) -> str:
    """Format an exception's traceback without the frames of `verify` and `runpy`."""
    summary = traceback.TracebackException.from_exception(error)
    part: traceback.TracebackException | None = summary
    while part:
        part.stack[:] = [f for f in part.stack if not f.filename.startswith(_HARNESS_PATHS)]
        part = part.__cause__ or part.__context__
    return "".join(summary.format())


def exit_immediately(code: int = 0) -> None:
    """Flush the output and exit the process without running the script's cleanup. Local."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _exit_on_hang(recorder: TrainingRecorder, limit_s: float) -> None:
    """Watchdog thread: exit the process if the script makes no progress for `limit_s` seconds.

    The line at which the script hangs is recorded first.
    """
    while time.monotonic() - recorder.last_progress_s < limit_s:
        time.sleep(0.5)
    main_stack = get_all_thread_stacks()[threading.main_thread().ident or 0]
    frame = main_stack[0]
    recorder.trace.error = f"it has stood still for {limit_s:g} s at {user_code_location(frame)}"
    recorder.end()
