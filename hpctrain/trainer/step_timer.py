"""Measures the time that steps spend on input, compute, gradient exchange and synchronization.

On a CPU it uses the host's clock. For a GPU the host only enqueues work, so the marks are CUDA
events. They are read once the GPU has passed them, without waiting, so a step is counted one or two
steps later. Waiting for input counts only as far as the GPU was idle meanwhile.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal

import torch

from hpctrain.transport.control_allreduce import SummedStepStats


@dataclass(frozen=True)
class _StepTimestamps:
    """The timestamps or CUDA events of one training step, kept until the GPU has finished it."""

    marks: list[tuple[str, Any]]
    """Pairs of the phase that ended and its time or CUDA event."""
    previous_end: Any
    """The last mark of the previous step; None for the first step."""
    step_s: float
    input_s: float
    samples: int


class StepTimer:
    """Measures the time that training steps spend on data loading, compute and communication.

    The seconds are added to `totals`. All methods are local.
    """

    def __init__(self, device: torch.device, totals: SummedStepStats) -> None:
        self._on_gpu, self._totals = device.type == "cuda", totals
        self._marks: list[tuple[str, Any]] = []
        self._last_mark: Any = None
        """The last mark of the most recent step."""
        self._uncounted: deque[_StepTimestamps] = deque()
        self._started_s = self._fetched_s = 0.0
        self.last_own_work: tuple[float | None, int] = None, 0
        """Seconds of input, forward and backward in the last counted step, and its samples."""

    def begin_step(self, started_s: float) -> None:
        """Start timing a training step, once its batch has been fetched.

        `started_s` is the value of `time.perf_counter()` when the batch was requested.
        """
        self._started_s, self._fetched_s = started_s, time.perf_counter()
        self._marks = [("", self._record_time_or_event())]

    def end_phase(self, phase: Literal["compute", "exchange", "sync"]) -> None:
        """End a timed phase of the training step, which began where the previous phase ended.

        "exchange" is gradient communication, and "sync" the synchronization of model copies.
        """
        self._marks.append((f"{phase}_s", self._record_time_or_event()))

    def end_step(self, samples: int) -> None:
        """Finish timing a training step in which this rank processed `samples` samples.

        The durations of all steps that the device has completed by now are added to the totals.
        """
        step_s, input_s = time.perf_counter() - self._started_s, self._fetched_s - self._started_s
        self._uncounted.append(
            _StepTimestamps(self._marks, self._last_mark, step_s, input_s, samples)
        )
        self._last_mark = self._marks[-1][1]
        while self._uncounted and self._has_gpu_finished_step(self._uncounted[0]):
            self._add_to_totals(self._uncounted.popleft())

    def _has_gpu_finished_step(self, step: _StepTimestamps) -> bool:
        return not self._on_gpu or bool(step.marks[-1][1].query())

    def _add_to_totals(self, step: _StepTimestamps) -> None:
        totals, input_s = self._totals, step.input_s
        for (_, before), (part, after) in pairwise(step.marks):
            setattr(totals, part, getattr(totals, part) + self._seconds_between(before, after))
        if self._on_gpu and step.previous_end is not None:
            input_s = min(input_s, self._seconds_between(step.previous_end, step.marks[0][1]))
        (_, started), (_, has_gradients), *_ = step.marks
        self.last_own_work = input_s + self._seconds_between(started, has_gradients), step.samples
        totals.step_s += step.step_s
        totals.input_s += input_s
        totals.steps_timed += 1
        totals.samples_timed += step.samples

    def _seconds_between(self, before: Any, after: Any) -> float:
        seconds: float = before.elapsed_time(after) / 1e3 if self._on_gpu else after - before
        return seconds

    def _record_time_or_event(self) -> Any:
        if not self._on_gpu:
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        return event
