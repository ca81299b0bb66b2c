"""Measures the time that steps spend on input, compute, gradient exchange and synchronization.

The timer never waits for a GPU (see `control/stopwatch.py`), so a GPU step is counted one or two
steps later. The built-in loop records no timing event while a CUDA graph is being captured.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, NamedTuple

import torch

from hpctrain.control.stopwatch import Moment, Stopwatch
from hpctrain.transport.control_allreduce import SummedStepStats


class _Mark(NamedTuple):
    field: str
    """The field of `SummedStepStats` for the phase that ends here; "" at the start of a step."""
    moment: Moment


@dataclass(frozen=True)
class _StepTimestamps:
    """The timestamps or CUDA events of one training step, kept until the GPU has finished it."""

    marks: list[_Mark]
    previous_end: Moment | None
    """The end of the previous step; None for the first step."""
    step_s: float
    input_s: float
    samples: int


class StepTimer:
    """Measures the time that training steps spend on data loading, compute and communication.

    The seconds are added to `totals`. All methods are local.
    """

    def __init__(self, device: torch.device, totals: SummedStepStats) -> None:
        self._stopwatch = Stopwatch(device)
        self._totals = totals
        self._marks: list[_Mark] = []
        self._previous_end: Moment | None = None
        self._uncounted: deque[_StepTimestamps] = deque()
        self._started_s = 0.0
        self._fetched_s = 0.0
        self.last_own_work: tuple[float | None, int] = None, 0
        """Seconds of input, forward and backward in the last counted step, and its samples."""

    def begin_step(self, started_s: float) -> None:
        """Start timing a training step, once its batch has been fetched.

        `started_s` is the value of `time.perf_counter()` when the batch was requested.
        """
        self._started_s = started_s
        self._fetched_s = time.perf_counter()
        self._marks = [_Mark("", self._stopwatch.record_moment())]

    def end_phase(self, phase: Literal["compute", "exchange", "sync"]) -> None:
        """End a timed phase of the training step, which began where the previous phase ended.

        "exchange" is gradient communication, and "sync" the synchronization of model copies.
        """
        self._marks.append(_Mark(f"{phase}_s", self._stopwatch.record_moment()))

    def end_step(self, samples: int) -> None:
        """Finish timing a training step in which this rank processed `samples` samples.

        The durations of all steps that the device has completed by now are added to the totals.
        """
        step = _StepTimestamps(
            marks=self._marks,
            previous_end=self._previous_end,
            step_s=time.perf_counter() - self._started_s,
            input_s=self._fetched_s - self._started_s,
            samples=samples,
        )
        self._uncounted.append(step)
        self._previous_end = self._marks[-1].moment
        while self._uncounted and self._has_finished(self._uncounted[0]):
            self._add_to_totals(self._uncounted.popleft())

    def _has_finished(self, step: _StepTimestamps) -> bool:
        return self._stopwatch.has_passed(step.marks[-1].moment)

    def _add_to_totals(self, step: _StepTimestamps) -> None:
        totals = self._totals
        stopwatch = self._stopwatch
        for before, after in pairwise(step.marks):
            phase_s = stopwatch.seconds_between(before.moment, after.moment)
            setattr(totals, after.field, getattr(totals, after.field) + phase_s)

        start = step.marks[0].moment
        input_s = step.input_s
        if stopwatch.on_gpu and step.previous_end is not None:
            # Waiting for input costs nothing while the GPU is still busy with the previous step.
            idle_s = stopwatch.seconds_between(step.previous_end, start)
            input_s = min(input_s, idle_s)

        backward_end = step.marks[1].moment
        forward_backward_s = stopwatch.seconds_between(start, backward_end)
        self.last_own_work = (input_s + forward_backward_s, step.samples)

        totals.step_s += step.step_s
        totals.input_s += input_s
        totals.steps_timed += 1
        totals.samples_timed += step.samples
