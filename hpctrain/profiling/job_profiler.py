"""Answers `hpctrain profile` inside a running job.

A thread of rank 0 finds the request file. Rank 0 encodes the request as one number, its code, and
adds it to the training loop's control all-reduce. The requested ranks keep sending the code until
they are done, so all ranks know for how long profiling distorts their step times, without a further
collective. Every failure is reported to the command, and none reaches the training loop. The job
only writes the trace; the command analyzes it.
"""

from __future__ import annotations

import gzip
import logging
import os
import shutil
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from hpctrain.atomic_file import replace_atomically
from hpctrain.profiling.recording import Recording
from hpctrain.profiling.request import REQUEST_FILE, ProfileRequest, read_request
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic
from hpctrain.runs.checkpoint.background_tasks import start_or_run
from hpctrain.runs.run_folder import RunFolder
from hpctrain.transport import profile_marks

log = logging.getLogger(__name__)

_STARTUP_STEPS = 5
"""A job's first steps are not recorded: they compile, and top-k's density tuner times them once."""
_SETTLING_STEPS = 3
"""Steps after a recording that still count as distorted, since a GPU's times are read late."""
_MIN_TIME_LEFT_S = 120.0
"""Requests are refused with less job time left than this, because the pause for writing the trace
could leave no time for the final checkpoint.
"""
_MIN_TIMEOUT_S = 60.0
"""Requests are refused if the job has a shorter timeout, which could mistake the pause for writing
the trace for a hang. The largest recording paused for 25 s.
"""
_MAX_BATCHES_TO_FIRST_UPDATE = 256
"""A loop with no optimizer step in this many batches is assumed to update its parameters manually.
Each batch then counts as a step.
"""
_WRITER_TIMEOUT_S = 10.0
_TRACE_NAME = "trace.json"
_COPY_BUFFER_BYTES = 1 << 20


@dataclass
class _Waiting:
    """A request names this rank, which starts to record when a step begins."""

    request: ProfileRequest


@dataclass
class _Active:
    """This rank records its steps."""

    request: ProfileRequest
    recording: Recording


@dataclass
class _Settling:
    """This rank writes its answer, and then waits until its step times are normal again."""

    steps_left: int


class JobProfiler:
    """Records this rank's next steps when a request names it. All methods are local.

    Args:
        folder: The run folder.
        rank: This rank.
        size: The number of ranks.
    """

    def __init__(self, folder: RunFolder, rank: int, size: int) -> None:
        self._run = folder.path
        self._attempt = folder.attempt
        self._rank = rank
        self._size = size
        self.after_pause: Callable[[], None] = lambda: None
        """Called between two steps, after a recording has been started or written."""
        self._found_code = 0
        """The code of the request that rank 0 has taken, and that has not yet come back from an
        all-reduce.
        """
        self._agreed_code = 0
        """The code of the request that the latest all-reduce has carried; 0 if there is none."""
        self._state: _Waiting | _Active | _Settling | None = None
        """A request passes through these states in order. The state is None between requests."""
        self._writer: threading.Thread | None = None
        self._n_batches = 0
        self._n_steps = 0
        self._has_ever_updated = False
        self._has_updated = False
        self._is_between_steps = False

    def look_for_request(self, time_left_s: float, timeouts_s: Mapping[str, float | None]) -> None:
        """Take a request from the run folder. Only a background thread of rank 0 calls this.

        Args:
            time_left_s: The time until the job must stop.
            timeouts_s: The timeouts that end the job when a rank pauses, by their names.
        """
        file = self._run / REQUEST_FILE
        if self._found_code or self._agreed_code or not os.path.exists(file):
            return
        request = read_request(self._run, self._attempt)
        try:
            file.unlink()
        except OSError:
            # Either the request was withdrawn, or its file cannot be removed and would trigger a
            # recording again and again.
            return
        if request is None:
            log.warning("removed %s, which was damaged or meant for an earlier attempt", file)
            return
        too_short = [
            f"{name} is {timeout_s:g} s"
            for name, timeout_s in timeouts_s.items()
            if timeout_s and timeout_s < _MIN_TIMEOUT_S
        ]
        if request.ranks[-1] >= self._size:
            refusal = f"the job has only the ranks 0 to {self._size - 1}; choose among them"
        elif time_left_s < _MIN_TIME_LEFT_S:
            refusal = f"the job ends in less than {_MIN_TIME_LEFT_S:g} s; profile the next job"
        elif too_short:
            refusal = (
                f"{' and '.join(too_short)}, so the pause for writing a trace could end the job; "
                f"start the job with timeouts of at least {_MIN_TIMEOUT_S:g} s"
            )
        else:
            self._found_code = request.encode()
            return
        for rank in request.ranks:
            self._write_error(request, rank, refusal)

    @property
    def code_for_allreduce(self) -> int:
        """The code of the request that this rank announces or works on; 0 if there is none."""
        return self._agreed_code if self._state else self._found_code

    def receive(self, code: float) -> None:
        """Act on the maximum of all ranks' `code_for_allreduce`."""
        if code == self._agreed_code:
            return
        self._agreed_code = int(code)
        profile_marks.distorts_times = bool(code)
        if not code:
            return
        request = ProfileRequest.decode(int(code))
        if self._rank in request.ranks:
            self._state = _Waiting(request)
        self._found_code = 0

    def note_update(self) -> None:
        """Note that the batch in progress completes a gradient accumulation."""
        self._has_updated = True
        self._has_ever_updated = True

    def begin_batch(self) -> None:
        """Begin a step before a batch is fetched, unless gradients are being accumulated."""
        begins_step = self._is_between_steps
        self._is_between_steps = False
        if self._state is None or not begins_step or self._n_steps < _STARTUP_STEPS:
            return
        try:
            if isinstance(self._state, _Waiting):
                self._state = _Active(self._state.request, Recording(self.finish))
                self.after_pause()
            if isinstance(self._state, _Active):
                self._state.recording.begin_step()
        except Exception as error:
            self.finish(str(error))

    def end_batch(self) -> None:
        """End the step if the batch has led to an update, and the recording after its last step."""
        self._n_batches += 1
        is_manual = not self._has_ever_updated and self._n_batches > _MAX_BATCHES_TO_FIRST_UPDATE
        if not (self._has_updated or is_manual):
            return
        self._has_updated = False
        self._is_between_steps = True
        self._n_steps += 1
        state = self._state
        if state is None:
            return
        if isinstance(state, _Active):
            state.recording.end_step()
            if state.recording.n_steps > state.request.steps:  # the first one is a warm-up
                self.finish("")  # no reason, since the recording is complete
                self.after_pause()
        elif isinstance(state, _Settling) and not (self._writer and self._writer.is_alive()):
            state.steps_left -= 1
            if state.steps_left == 0:
                self._state = None

    def finish(self, reason: str) -> None:
        """Answer the open request, if any, with the steps recorded so far.

        `reason` says why the recording ends early, and is "" if it is complete.
        """
        state = self._state
        if not isinstance(state, _Waiting | _Active):
            return
        self._state = _Settling(_SETTLING_STEPS)
        request = state.request
        answer = partial(self._write_error, request, self._rank, f"no step was recorded: {reason}")
        try:
            if isinstance(state, _Active):
                state.recording.stop(reason)
                if state.recording.n_steps:
                    answer = partial(self._store_trace, request, _export_locally(state.recording))
        except Exception as error:
            answer = partial(self._write_error, request, self._rank, str(error))
        self._writer = start_or_run("profile writer", answer) or self._writer

    def close(self) -> None:
        """Discard a recording that is still active, and wait briefly for the writer thread."""
        state = self._state
        if isinstance(state, _Active):
            if state.recording.is_own_thread:
                with suppress(Exception):  # an error here must not hide the job's own failure
                    state.recording.abandon()
            self._state = _Waiting(state.request)
        self.finish("the job ended")
        profile_marks.distorts_times = False
        self.after_pause = lambda: None  # a reference cycle would keep the model in memory
        if self._writer:
            self._writer.join(_WRITER_TIMEOUT_S)

    def _store_trace(self, request: ProfileRequest, local: TemporaryDirectory[str]) -> None:
        """Compress the trace into the run folder, where it appears whole or not at all."""
        file = request.trace_file(self._run, self._rank)
        try:
            with (
                replace_atomically(file, file.with_suffix(".tmp")) as temporary,
                local,
                Path(local.name, _TRACE_NAME).open("rb") as source,
            ):
                file.parent.mkdir(parents=True, exist_ok=True)
                with gzip.open(temporary, "xb", compresslevel=1) as target:
                    shutil.copyfileobj(source, target, _COPY_BUFFER_BYTES)
        except OSError as error:
            self._write_error(request, self._rank, f"cannot write {file}: {format_os_error(error)}")

    def _write_error(self, request: ProfileRequest, rank: int, text: str) -> None:
        log.warning("no profile of rank %d: %s", rank, text)
        file = request.error_file(self._run, rank)
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(file, text.encode(errors="replace"))
        except OSError:
            with suppress(OSError):
                file.touch()  # an empty file needs no free block


def _export_locally(recording: Recording) -> TemporaryDirectory[str]:
    """Write the trace to a temporary folder, since a slow shared disk would block the heartbeat."""
    local = TemporaryDirectory(prefix="hpctrain-profile-", ignore_cleanup_errors=True)
    try:
        recording.export(Path(local.name, _TRACE_NAME))
    except Exception:
        local.cleanup()
        raise
    return local
