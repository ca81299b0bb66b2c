"""A stopwatch for work on a CPU or a GPU, which never waits for the GPU.

The host only enqueues a GPU's work and runs ahead of it, so its clock does not say when that work
is done. On a GPU a moment is therefore a CUDA event, which can be read once the GPU has passed it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, TypeAlias

import torch

Moment: TypeAlias = Any
"""A host time in seconds, or a CUDA event. Only the stopwatch that recorded it can read it."""


class Stopwatch:
    """Records moments on a device, and measures the time between them. All methods are local.

    Args:
        device: The device whose work is timed; None for the host.
        clock: Returns the host's seconds; `time.perf_counter` by default.
    """

    def __init__(
        self, device: torch.device | None, clock: Callable[[], float] | None = None
    ) -> None:
        self.on_gpu = device is not None and device.type == "cuda"
        self._device = device
        self._clock = clock or time.perf_counter

    def is_capturing_graph(self) -> bool:
        """Return True while a CUDA graph is being captured, whose events cannot be timed."""
        return self.on_gpu and torch.cuda.is_current_stream_capturing()

    def record_moment(self) -> Moment:
        """Return the moment at which the device finishes the work that it was given so far.

        A caller that runs inside a script's step must check `is_capturing_graph` first.
        """
        if not self.on_gpu:
            return self._clock()
        event = torch.cuda.Event(enable_timing=True)
        # A script may never have made its GPU the current device.
        event.record(torch.cuda.current_stream(self._device))
        return event

    def has_passed(self, moment: Moment) -> bool:
        """Return True if the device has reached this moment, as a CPU always has."""
        return not self.on_gpu or bool(moment.query())

    def seconds_between(self, start: Moment, end: Moment) -> float:
        """Return the seconds between two moments, both of which must have passed."""
        if self.on_gpu:
            milliseconds = float(start.elapsed_time(end))
            return milliseconds / 1e3
        return float(end - start)
