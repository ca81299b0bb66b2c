"""Where the time of a step goes, on a CPU by the host's clock and on a GPU by the GPU's.

The host queues work for a GPU and goes on, so that its own clock says when work was asked for. On a
GPU marks are therefore events between the work. They are read when the GPU has passed them, and
nobody waits for that: a step counts one or two steps later. What the host waits for samples counts
there as far as the GPU had nothing to do meanwhile.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal

import torch

from hpctrain.transport.control_message import Sums


@dataclass(frozen=True)
class _Step:
    """One that is done, as far as the host knows."""

    marks: list[tuple[str, Any]]
    """What came before each, and when it was."""
    before: Any
    """The last mark of the step before; None: there was none."""
    step_s: float
    input_s: float
    samples: int


class Stopwatch:
    """Adds up the seconds of all steps in `totals`. Every method is local."""

    def __init__(self, device: torch.device, totals: Sums) -> None:
        self._on_gpu, self._totals = device.type == "cuda", totals
        self._marks: list[tuple[str, Any]] = []
        self._last: Any = None
        """The last mark of the last step."""
        self._uncounted: deque[_Step] = deque()
        self._began = self._fetched = 0.0

    def begin(self, began: float) -> None:
        """The step's samples, asked for at `began` by `time.perf_counter()`, are there."""
        self._began, self._fetched = began, time.perf_counter()
        self._marks = [("", self._now())]

    def mark(self, part: Literal["compute", "exchange", "sync"]) -> None:
        """What came since the last mark was this part of the step."""
        self._marks.append((f"{part}_s", self._now()))

    def end(self, samples: int) -> None:
        """A step with so many samples of this rank is done."""
        step_s, input_s = time.perf_counter() - self._began, self._fetched - self._began
        self._uncounted.append(_Step(self._marks, self._last, step_s, input_s, samples))
        self._last = self._marks[-1][1]
        while self._uncounted and self._is_past(self._uncounted[0]):
            self._count(self._uncounted.popleft())

    def _is_past(self, step: _Step) -> bool:
        return not self._on_gpu or bool(step.marks[-1][1].query())

    def _count(self, step: _Step) -> None:
        totals, input_s = self._totals, step.input_s
        for (_, before), (part, after) in pairwise(step.marks):
            setattr(totals, part, getattr(totals, part) + self._between(before, after))
        if self._on_gpu and step.before is not None:
            input_s = min(input_s, self._between(step.before, step.marks[0][1]))
        totals.step_s += step.step_s
        totals.input_s += input_s
        totals.steps_timed += 1
        totals.samples_timed += step.samples

    def _between(self, before: Any, after: Any) -> float:
        """Seconds."""
        seconds: float = before.elapsed_time(after) / 1e3 if self._on_gpu else after - before
        return seconds

    def _now(self) -> Any:
        if not self._on_gpu:
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        return event
