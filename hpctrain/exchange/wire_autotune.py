"""Chooses 16 or 4 bits for the gradient all-reduce by timing both: `wire_dtype = "auto"`.

    trial:  one step in each format, for at most `_MAX_ROUNDS` rounds; the slowest rank's lower
            median counts. A format is dropped once its steps after the first have cost one full
            step more than the fastest: one twice as slow is tried twice, a close one more often
    choice: the format with the most bits among those at most `_MAX_SLOWDOWN` times slower than
            the fastest
    repeat: when the time lost to slower formats is `_TRIAL_TIME_SHARE` of the time since the trial

A step is timed from the end of one gradient exchange to the end of the next, so communication that
overlaps computation costs nothing. That interval may include an evaluation or a checkpoint, so a
single step never decides. All formats share one residual, so switching loses nothing. The choices
depend on timing and are not reproducible; a resumed run continues with its last choice.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Sequence
from statistics import median_low

import numpy as np

from hpctrain.transport import profile_marks
from hpctrain.transport.communicator import Communicator

_Clock = Callable[[], float]

_SETTLING_STEPS = 5
_MAX_ROUNDS = 20
_MAX_SLOWDOWN = 1.02
"""The slowdown accepted for a format with more bits. With 4 bits a small `gpt` needed as many steps
(to within 3 %), and one four times as large needed 5 % more (one seed).
"""
_TRIAL_TIME_SHARE = 0.01
_MIN_TRIAL_GAP = 200
"""Minimum number of steps between two trials."""


class WireDtypeTuner:
    """Chooses whether to all-reduce gradients in 16 or 4 bits, by timing steps with each.

    The choice is the same on all ranks.

    Construction is collective.

    Args:
        formats: The candidate bits per element, in descending order.
        comm: The participating ranks.
        clock: Returns the time in seconds.
    """

    def __init__(
        self, formats: Sequence[int], comm: Communicator, clock: _Clock = time.perf_counter
    ) -> None:
        self._clock = clock
        self._formats = tuple(formats)
        self._comm = comm.duplicate()
        self.chosen_bits = self._formats[0]
        """Bits per element for the steps between trials."""
        self.is_timing = False
        """True if the end of the current step begins or ends an interval that a trial times."""
        self._schedule = self._generate_bits_per_step(_SETTLING_STEPS)
        self._step_start: float | None = None

    def restore_chosen_bits(self, bits: int) -> None:
        """Continue with the gradient bit width that was saved in a checkpoint. Local.

        It is ignored if it is not one of the candidates. The timing schedule starts again.
        """
        known = bits in self._formats
        if known:
            self.chosen_bits = bits
        self._schedule = self._generate_bits_per_step(_MIN_TRIAL_GAP if known else _SETTLING_STEPS)
        self._step_start = None

    def next_bit_width(self) -> int:
        """Return the bits per gradient element for the next step, and time the step just ended.

        Collective at the end of each round of a trial, otherwise local.
        """
        before = self._step_start
        self._step_start = self._clock()
        if before is None:
            return next(self._schedule)
        return self._schedule.send(self._step_start - before)

    def _generate_bits_per_step(self, wait: int) -> Generator[int, float, None]:
        """Yield the gradient bit width for each step, and receive that step's duration.

        It alternates between the best width so far and timing trials of all candidates. The first
        trial begins after `wait` steps.
        """
        while True:
            for remaining in reversed(range(wait)):
                # The end of the last waiting step starts the trial's clock.
                self.is_timing = remaining == 0
                yield self.chosen_bits
            seconds, steps = yield from self._time_bit_widths()
            fastest_s = min(seconds.values())
            limit_s = _MAX_SLOWDOWN * fastest_s
            # The formats descend, so this takes the most bits that are fast enough.
            self.chosen_bits = next(bits for bits in seconds if seconds[bits] <= limit_s)
            lost_s = sum(steps[bits] * (seconds[bits] - fastest_s) for bits in seconds)
            wait = max(_MIN_TRIAL_GAP, math.ceil(lost_s / fastest_s / _TRIAL_TIME_SHARE))

    def _time_bit_widths(self) -> Generator[int, float, tuple[dict[int, float], dict[int, int]]]:
        """Time training steps with each candidate gradient bit width, yielding the width to use.

        Returns the median step time of each width, and the number of steps that it was timed for.
        """
        active = self._formats
        seconds = dict.fromkeys(self._formats, 0.0)
        timings: dict[int, list[float]] = {bits: [] for bits in active}
        for earlier_rounds in range(_MAX_ROUNDS):
            medians = yield from self._time_round({bits: timings[bits] for bits in active})
            seconds.update(zip(active, medians.tolist(), strict=True))
            fastest_s = medians.min()
            # A format is dropped once its steps after the first have lost a whole step's time.
            lost_s = {bits: earlier_rounds * (seconds[bits] - fastest_s) for bits in active}
            active = tuple(bits for bits in active if lost_s[bits] < fastest_s)
            if len(active) == 1:
                break
        return seconds, {bits: len(timings[bits]) for bits in timings}

    def _time_round(self, timings: dict[int, list[float]]) -> Generator[int, float, np.ndarray]:
        """Add one step's time for each bit width, and return the slowest rank's medians.

        A round that a profiler has distorted on any rank is repeated. Collective.
        """
        while True:
            is_distorted = False
            for bits, seconds in timings.items():
                step_s = yield bits
                seconds.append(step_s)
                is_distorted |= profile_marks.distorts_times
            medians = np.array([median_low(seconds) for seconds in timings.values()])
            if is_distorted:
                medians[:] = math.inf
            self._comm.allreduce(medians, "max")
            if np.isfinite(medians).all():
                return medians
            for seconds in timings.values():
                seconds.pop()
