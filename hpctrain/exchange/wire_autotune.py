"""Chooses by measured time in how many bits gradients travel: `exchange.wire_dtype = "auto"`.

    try:    one step in each format, at most `_ROUNDS` times. The lower median counts, of the
            slowest rank. A format is left out when its steps after the first have cost a whole
            step more than the fastest's: what takes twice as long is tried twice, a near one often
    choose: of the formats that are at most `_SLOWER` times slower than the fastest, the one with
            most bits
    again:  when what the slower formats took is `_SHARE` of the time since

A step is timed from the end of one gradient exchange to the end of the next, so what hides behind
computing costs nothing. It may hold an evaluation or a save, so one step alone decides nothing. All
formats share one residual, so a change loses nothing. Choices follow from seconds and are not
repeatable; a resumed run goes on with its own.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Sequence
from statistics import median_low

import numpy as np

from hpctrain.transport.communicator import Communicator

_SETTLING_STEPS = 5
_ROUNDS = 20
_SLOWER = 1.02
"""More bits are worth so much time: with 4 a small `gpt` needed as many steps, known to within 3 %,
and one four times as large 5 % more, with one seed."""
_SHARE = 0.01
_LEAST_STEPS = 200
"""Between two trials."""


class WireChoice:
    """The bits of each step. Collective to make; equal on all ranks.

    Args:
        formats: Bits per entry, most first.
        comm: The ranks that take part.
        clock: Seconds.
    """

    def __init__(
        self,
        formats: Sequence[int],
        comm: Communicator,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._clock = clock
        self._formats, self._comm = tuple(formats), comm.duplicate()
        self.chosen = self._formats[0]
        """The bits of steps that try nothing."""
        self._steps = self._run(_SETTLING_STEPS)
        self._began: float | None = None

    def go_on_with(self, bits: int) -> None:
        """Start anew with the choice of an earlier job, if it is one of these formats. Local."""
        known = bits in self._formats
        if known:
            self.chosen = bits
        self._steps, self._began = self._run(_LEAST_STEPS if known else _SETTLING_STEPS), None

    def next(self) -> int:
        """Collective where a round of a trial ends, else local. The bits of the next step."""
        before, self._began = self._began, self._clock()
        if before is None:
            return next(self._steps)
        return self._steps.send(self._began - before)

    def _run(self, wait: int) -> Generator[int, float, None]:
        """Yields the bits of each step, and takes its seconds."""
        while True:
            for _ in range(wait):
                yield self.chosen
            seconds, steps = yield from self._try()
            fastest_s = min(seconds.values())
            self.chosen = next(bits for bits in seconds if seconds[bits] <= _SLOWER * fastest_s)
            lost_s = sum(steps[bits] * (seconds[bits] - fastest_s) for bits in seconds)
            wait = max(_LEAST_STEPS, math.ceil(lost_s / fastest_s / _SHARE))

    def _try(self) -> Generator[int, float, tuple[dict[int, float], dict[int, int]]]:
        """As `_run`, for one trial. Returns, by format, the seconds of a step and its steps."""
        left, seconds = self._formats, dict.fromkeys(self._formats, 0.0)
        found: dict[int, list[float]] = {bits: [] for bits in left}
        for done in range(_ROUNDS):
            for bits in left:
                found[bits].append((yield bits))
            medians = np.array([median_low(found[bits]) for bits in left])
            self._comm.allreduce(medians, "max")
            seconds.update(zip(left, medians.tolist(), strict=True))
            fastest_s = medians.min()
            left = tuple(bits for bits in left if done * (seconds[bits] - fastest_s) < fastest_s)
            if len(left) == 1:
                break
        return seconds, {bits: len(found[bits]) for bits in found}
