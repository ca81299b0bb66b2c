"""Reads a trace of `torch.profiler` into trees of host events and a list of GPU kernels."""

from __future__ import annotations

import gzip
import json
import zlib
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hpctrain.errors import DataError
from hpctrain.profiling.intervals import Interval, subtract
from hpctrain.runs.size_limited_read import open_regular_file
from hpctrain.transport import profile_marks

_LAUNCH_CATEGORIES = ("cuda_runtime", "cuda_driver")
_HOST_CATEGORIES = ("cpu_op", "user_annotation", *_LAUNCH_CATEGORIES)
_GPU_CATEGORIES = ("kernel", "gpu_memcpy", "gpu_memset")


@dataclass(eq=False, slots=True)
class Event:
    """An operation, a named range or a kernel, with its times in microseconds."""

    name: str
    category: str
    thread: object
    start_us: float
    end_us: float
    args: dict[str, Any]
    parent: Event | None = None
    """The enclosing event of the same thread; for a kernel, the call that launched it."""
    children: list[Event] = field(default_factory=list)

    @property
    def interval(self) -> Interval:
        return self.start_us, self.end_us

    @property
    def is_operation(self) -> bool:
        return self.category == "cpu_op"

    def self_intervals(self) -> list[Interval]:
        """Return the times at which this is the innermost event of its thread."""
        return subtract([self.interval], (child.interval for child in self.children))


class Trace:
    """The events of one rank's recording.

    Args:
        content: The parsed JSON of a trace file.

    Attributes:
        host: The events of all threads, each before those inside it.
        kernels: The kernels and copies on the GPU.
        steps: The complete steps, without the first one (the warm-up) if there are several.
        ended_early: Why there are fewer steps than were asked for, or "".
        uses_gpu: True if the process had initialized CUDA.
    """

    def __init__(self, content: dict[str, Any]) -> None:
        facts = content["hpctrain"]
        self.ended_early = str(facts["ended_early"])
        self.uses_gpu = bool(facts["uses_gpu"])
        events = [
            Event(e["name"], e["cat"], e["tid"], e["ts"], e["ts"] + e["dur"], e.get("args", {}))
            for e in content["traceEvents"]
            if e.get("ph") == "X"  # Chrome's "complete" events, which have a duration
        ]
        # Of two events that start together, the longer one encloses the other and comes first.
        events.sort(key=lambda event: (event.start_us, -event.end_us))
        self.host = [event for event in events if event.category in _HOST_CATEGORIES]
        self.kernels = [event for event in events if event.category in _GPU_CATEGORIES]
        begun_steps = [event for event in self.host if event.name == profile_marks.STEP]
        steps = begun_steps[: facts["steps"]]  # the last one may have been interrupted
        if not steps:
            raise ValueError("it has no step")
        self.steps = steps[1:] if len(steps) > 1 else steps
        self._link_events()

    def is_in_step(self, event: Event) -> bool:
        """Return True if a host event begins during one of the steps."""
        return any(step.start_us <= event.start_us < step.end_us for step in self.steps)

    def _link_events(self) -> None:
        stacks: dict[object, list[Event]] = defaultdict(list)
        launches = {}
        for event in self.host:
            stack = stacks[event.thread]
            # Test nesting by the event's midpoint, because the trace rounds start and end times.
            middle_us = (event.start_us + event.end_us) / 2
            while stack and stack[-1].end_us <= middle_us:
                stack.pop()
            if stack:
                event.parent = stack[-1]
                stack[-1].children.append(event)
            stack.append(event)
            if event.category in _LAUNCH_CATEGORIES:
                launches[event.args.get("correlation")] = event
        for kernel in self.kernels:
            kernel.parent = launches.get(kernel.args.get("correlation"))


def read_trace(file: Path) -> Trace:
    """Read a trace that a job has stored.

    Raises:
        DataError: The file is damaged, or is no such trace.
    """
    try:
        with open_regular_file(file) as raw, gzip.open(raw, "rt", errors="replace") as text:
            return Trace(json.load(text, strict=False))  # torch does not escape all names
    except (OSError, EOFError, zlib.error, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{file}: is not a whole trace of `hpctrain profile` ({error}); give a run folder to "
            "record a new one"
        ) from None
