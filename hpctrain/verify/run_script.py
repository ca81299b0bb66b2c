"""Runs a person's script in this process, as Python would, and ends the process after it."""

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
from hpctrain.transport.thread_stacks import thread_stacks
from hpctrain.verify.recorder import CannotFollow
from hpctrain.verify.trace import Trace, script_line, write

_OURS = (str(Path(__file__).parent), "<frozen runpy>", runpy.__file__)
_OTHERS_S = 30.0
"""How long a rank that has written its trace waits for the others: a launcher ends them with it.

After an error a tenth of it: then they may wait for this rank.
"""


class Recorder(Protocol):
    """Records a script, and ends its process."""

    moved_s: float
    """When the script last made progress."""
    end: Callable[[], None]

    @property
    def trace(self) -> Trace:
        """What was recorded."""

    @property
    def almost_done(self) -> bool:
        """Whether the updates so far can be compared even if the script fails now."""


def run(words: Sequence[str], seen: Recorder, limit_s: float) -> None:
    """Local. Run `train.py --lr 0.1` or `-m package.train`, and note in the trace how it ended.

    Args:
        words: The script and its arguments.
        seen: Hears of its steps.
        limit_s: After so long without a step it has not ended, and never will.
    """
    end = seen.end
    threading.Thread(target=_watch, args=(seen, end, limit_s), daemon=True).start()
    try:
        if words[0] == "-m":
            sys.argv = [*words[1:]]
            sys.path[0] = str(Path.cwd())
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = [*words]
            sys.path[0] = str(Path(words[0]).absolute().parent)
            runpy.run_path(words[0], run_name="__main__")
    except CannotFollow as reason:
        seen.trace.error = str(reason)
    except BaseException as error:
        if not (isinstance(error, SystemExit) and error.code in (None, 0, EXIT_STOPPED)):
            _note(error, seen)
    end()


def _note(error: BaseException, seen: Recorder) -> None:
    """Write the script's error into the trace."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    said = f"{type(error).__name__}: {error}".splitlines()[0]
    text = f"it ends at {script_line(frames[-1])} with {said}"
    if seen.almost_done:
        seen.trace.unfinished = (
            f"the last updates were not compared: after a shortened epoch {text}"
        )
        return
    seen.trace.error = text
    if frames[-1].f_code.co_filename.startswith(_OURS[0]):
        traceback.print_exc()
    else:
        seen.trace.raised.append((time.monotonic(), _as_without_us(error)))


def end_rank(trace: Trace, folder: Path, rank: int, size: int) -> None:
    """Write this rank's trace, wait for those of the others, and end the process. Collective."""
    write(trace, folder / f"rank-{rank}")
    until_s = time.monotonic() + (_OTHERS_S / 10 if trace.error else _OTHERS_S)
    others = [folder / f"rank-{one}" for one in range(size)]
    while time.monotonic() < until_s and not all(one.exists() for one in others):
        time.sleep(0.02)
    leave(bool(trace.error))


def _as_without_us(error: BaseException) -> str:
    """What Python shows of it where no `verify` runs the script."""
    found = traceback.TracebackException.from_exception(error)
    part: traceback.TracebackException | None = found
    while part:
        part.stack[:] = [one for one in part.stack if not one.filename.startswith(_OURS)]
        part = part.__cause__ or part.__context__
    return "".join(found.format())


def leave(code: int = 0) -> None:
    """Local. End this process now: nothing of the script's runs any more."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _watch(seen: Recorder, end: Callable[[], None], limit_s: float) -> None:
    while time.monotonic() - seen.moved_s < limit_s:
        time.sleep(0.5)
    frame = thread_stacks()[threading.main_thread().ident or 0][0]
    seen.trace.error = f"it has stood still for {limit_s:g} s at {script_line(frame)}"
    end()
