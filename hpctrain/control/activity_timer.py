"""Times rank 0's activities in one launch of a run (an attempt), for `runs/account/`.

The caller marks the end of each activity, which lasts from the previous mark. The host runs ahead
of its GPU, and waits for a step only later, as in `loss.item()`. So with a GPU the marks are CUDA
events, which are read once they have completed. The timer never waits for the GPU.
"""

from __future__ import annotations

import copy
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Literal, NamedTuple

import torch

from hpctrain.control.stop_request import process_start_time_s
from hpctrain.control.stopwatch import Moment, Stopwatch
from hpctrain.runs.account.attempt_times import Activity, AttemptTimes, CheckpointTime
from hpctrain.runs.account.job_records import find_submission_time_s
from hpctrain.transport.control_allreduce import SummedStepStats

Span = Activity | Literal["input", "control"]
"""The label of a timed interval.

"input" (waiting for data) and "control" (control messages between batches) count as step time.
"""
_MAX_CHECKPOINTS = 100
"""Only the latest checkpoints are remembered, because the record is rewritten often."""

_previous_training_end_s: float | None = None


class _Mark(NamedTuple):
    span: Span
    step: int
    moment: Moment
    is_checkpoint: bool


def begin_attempt_times(nodes: int, first_step: int) -> AttemptTimes:
    """Create an attempt's time record, counting all time so far as start-up."""
    began_s = _previous_training_end_s or process_start_time_s()
    now_s = time.time()
    return AttemptTimes(
        nodes,
        began_s,
        progress_s=now_s,
        first_step=first_step,
        last_step=first_step,
        follows_training=_previous_training_end_s is not None,
        submitted_s=find_submission_time_s(),
        seconds={"startup": now_s - began_s},
    )


class ActivityTimer:
    """Adds the time between marks to an attempt's record. All methods are local.

    Args:
        times: The record; None on ranks other than 0, where marks do nothing.
        clock: Returns seconds.
    """

    def __init__(
        self, times: AttemptTimes | None, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._times = times
        self._clock = clock
        self._stopwatch = Stopwatch(None, clock)  # the device is not known yet
        self._last_moment = self._stopwatch.record_moment()
        self._marks: deque[_Mark] = deque()
        self._is_loading = True
        self._lock = threading.Lock()  # a background thread stores the record

    def end_loading(self, device: torch.device | None) -> None:
        """Note that the model is on this device, and that the training loop comes next."""
        if self._times is None or not self._is_loading:
            return
        self._is_loading = False
        self.mark("startup", self._times.first_step)
        if device is not None and device.type == "cuda":
            self._stopwatch = Stopwatch(device)
            # A CUDA event cannot be compared with a moment of the host's clock.
            self._last_moment = self._stopwatch.record_moment()

    def mark(self, span: Span, step: int, *, is_checkpoint: bool = False) -> None:
        """Attribute the time since the last mark to the activity `span`.

        Args:
            span: The activity. Whatever precedes the first step counts as start-up.
            step: The number of steps so far.
            is_checkpoint: True if a checkpoint of this step has just been taken.
        """
        if self._times is None:
            return
        if self._stopwatch.is_capturing_graph():
            return  # this time counts toward the next mark
        with self._lock:
            moment = self._stopwatch.record_moment()
            self._marks.append(_Mark(span, step, moment, is_checkpoint))
            while self._marks and self._stopwatch.has_passed(self._marks[0].moment):
                self._count(self._times, self._marks.popleft())

    def set_step_parts(self, sums: SummedStepStats, size: int) -> None:
        """Set the step time's breakdown from the built-in loop's sums over `size` ranks."""
        if self._times is not None:
            self._times.step_parts = {
                "total": sums.step_s / size,
                "input": sums.input_s / size,
                "communication": (sums.exchange_s + sums.sync_s) / size,
                "computing": sums.compute_s / size,
            }

    def finish(self, step: int, stop_reason: str | None) -> None:
        """Record a clean end of the attempt. `stop_reason` is None if the run is complete."""
        if self._times is None:
            return
        self.mark("outside_steps", step)
        self._times.outcome = f"stopped by {stop_reason}" if stop_reason else "complete"

    def close(self) -> None:
        """Record the end time, from which this process's next training counts its start-up."""
        global _previous_training_end_s
        _previous_training_end_s = time.time()

    def copy_times(self) -> AttemptTimes:
        """Return a copy of the current time record, on rank 0. Thread-safe."""
        assert self._times is not None
        with self._lock:
            times = copy.copy(self._times)
            times.seconds = dict(times.seconds)
            times.step_parts = dict(times.step_parts)
            # Loading may take an hour without a mark, so add its time so far to the start-up.
            if self._is_loading:
                loading_s = self._clock() - self._last_moment
                times.seconds["startup"] += loading_s
                times.progress_s += loading_s
        times.step_parts.setdefault("total", times.seconds.get("steps", 0.0))
        return times

    def _count(self, times: AttemptTimes, mark: _Mark) -> None:
        seconds = self._stopwatch.seconds_between(self._last_moment, mark.moment)
        self._last_moment = mark.moment

        span = mark.span
        is_before_first_step = "steps" not in times.seconds
        if is_before_first_step and span not in ("steps", "checkpoints"):
            span = "startup"
        if span == "input":
            times.step_parts["input"] = times.step_parts.get("input", 0.0) + seconds
        activity: Activity = "steps" if span == "input" or span == "control" else span
        times.seconds[activity] = times.seconds.get(activity, 0.0) + seconds
        times.progress_s += seconds
        times.last_step = mark.step
        if mark.is_checkpoint:
            taken = CheckpointTime(mark.step, times.seconds.get("steps", 0.0), times.progress_s)
            times.checkpoints = [*times.checkpoints, taken][-_MAX_CHECKPOINTS:]
