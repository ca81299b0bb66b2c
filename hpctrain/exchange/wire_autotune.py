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
from collections.abc import Callable, Sequence
from itertools import compress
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
        self._trial: _Trial | None = None
        """The trial in progress, or None while the tuner waits for the next one."""
        self._steps_to_wait = _SETTLING_STEPS
        self._step_start_s = 0.0

    def restore_chosen_bits(self, bits: int) -> None:
        """Continue with the gradient bit width that was saved in a checkpoint. Local.

        It is ignored if it is not one of the candidates. The timing schedule starts again.
        """
        known = bits in self._formats
        if known:
            self.chosen_bits = bits
        self._trial = None
        self._steps_to_wait = _MIN_TRIAL_GAP if known else _SETTLING_STEPS

    def next_bit_width(self) -> int:
        """Return the bits per gradient element for the next step, and time the step just ended.

        Collective at the end of each round of a trial, otherwise local.
        """
        before_s = self._step_start_s
        self._step_start_s = self._clock()
        if self._trial:
            self._trial.add_step(self._step_start_s - before_s)
        elif self._steps_to_wait == 0:
            self._trial = _Trial(self._formats, self._comm)
        if self._trial:
            if self._trial.pending:
                return self._trial.pending[0]
            self.chosen_bits, self._steps_to_wait = self._trial.conclude()
            self._trial = None
        self._steps_to_wait -= 1
        # The end of the last waiting step starts the trial's clock.
        self.is_timing = self._steps_to_wait == 0
        return self.chosen_bits


class _Trial:
    """Times rounds of one step in each format, and drops the slow formats."""

    def __init__(self, formats: Sequence[int], comm: Communicator) -> None:
        self.pending = list(formats)
        """The formats that this round has yet to time. The trial is over if there are none."""
        self._comm = comm
        self._active = list(formats)
        self._timings_s: dict[int, list[float]] = {bits: [] for bits in formats}
        self._medians_s = dict.fromkeys(formats, 0.0)
        self._n_rounds = 0
        self._is_distorted = False

    def add_step(self, step_s: float) -> None:
        """Record the time of the first pending format. Collective at the end of a round."""
        bits = self.pending.pop(0)
        self._timings_s[bits].append(step_s)
        self._is_distorted |= profile_marks.distorts_times
        if not self.pending:
            self.pending = self._end_round()

    def conclude(self) -> tuple[int, int]:
        """Return the chosen format and the number of steps until the next trial. Local."""
        seconds = self._medians_s
        fastest_s = min(seconds.values())
        # The formats descend, so this takes the most bits that are fast enough.
        chosen = next(bits for bits in seconds if seconds[bits] <= _MAX_SLOWDOWN * fastest_s)
        lost_s = sum(len(self._timings_s[bits]) * (seconds[bits] - fastest_s) for bits in seconds)
        return chosen, max(_MIN_TRIAL_GAP, math.ceil(lost_s / fastest_s / _TRIAL_TIME_SHARE))

    def _end_round(self) -> list[int]:
        """Agree on the slowest rank's medians, and return the next round's formats. Collective."""
        medians = np.array([median_low(self._timings_s[bits]) for bits in self._active])
        if self._is_distorted:
            medians[:] = math.inf
        self._is_distorted = False
        self._comm.allreduce(medians, "max")
        if not np.isfinite(medians).all():
            # A round that a profiler has distorted on any rank is repeated.
            for bits in self._active:
                self._timings_s[bits].pop()
            return list(self._active)
        self._medians_s.update(zip(self._active, medians.tolist(), strict=True))
        fastest_s = medians.min()
        # A format is dropped once its steps after the first have lost a whole step's time.
        lost_s = self._n_rounds * (medians - fastest_s)
        self._active = list(compress(self._active, lost_s < fastest_s))
        self._n_rounds += 1
        is_over = len(self._active) == 1 or self._n_rounds == _MAX_ROUNDS
        return [] if is_over else list(self._active)
