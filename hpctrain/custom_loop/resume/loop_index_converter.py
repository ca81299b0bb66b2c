"""Decides where a loop over `steps` continues on another world size."""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto
from fractions import Fraction

from hpctrain.custom_loop.resume.epoch_scale import MIN_RESOLUTION, EpochScale
from hpctrain.custom_loop.resume.schedule_mover import ScheduleMover
from hpctrain.runs.resume_warnings import ResumeWarnings


class _Loop(Enum):
    """The state of a loop whose end has changed."""

    UNSCALED = auto()  # The end has changed for another reason than the world size.
    FINISHED = auto()
    OVER_LOADER = auto()  # It is nested, and takes its batches from a tracked loader.
    NESTED = auto()
    OUTER = auto()


class LoopIndexConverter:
    """Moves a loop's index to the same fraction of its new length.

    Args:
        scale: Says how an epoch has changed.
        schedules: Says whether the schedulers have moved.
        warnings: Receives the loops that may end too early or too late.
        report: Tells the user about a move.
        has_loader: True if the script tracks a loader.
    """

    def __init__(
        self,
        scale: EpochScale,
        schedules: ScheduleMover,
        warnings: ResumeWarnings,
        report: Callable[[str], None],
        *,
        has_loader: bool,
    ) -> None:
        self._scale = scale
        self._schedules = schedules
        self._warnings = warnings
        self._report = report
        self._has_loader = has_loader

    def convert(
        self, index: int, old_end: int, end: int, *, is_nested: bool, may_be_extended: bool
    ) -> int:
        """Return the index for `ScheduleRescaler.convert_loop_index`.

        With `may_be_extended`, a later end of a finished outer loop asks for more training.
        """
        if self._scale.stretch == 1 or old_end == end:
            return index
        loop = self._classify(index, old_end, end, is_nested, may_be_extended)
        moved = self._move(loop, index, old_end, end)
        if moved != index:
            self._report(
                f"track.steps had made {index} of {old_end} steps, which now count as {moved} of "
                f"{end}. The script's own counters are not converted"
            )
        if loop is _Loop.UNSCALED or not self._schedules.do_all_follow:
            self._warnings.warn(
                "changed",
                f"track.steps continues at {moved} of {end} with other batches. If its end "
                "depends on the world size, the training or its schedule ends too early or too "
                "late. Keep the number of steps: `batch_size = global_batch_size // world_size`",
            )
        return moved

    def _classify(
        self, index: int, old_end: int, end: int, is_nested: bool, may_be_extended: bool
    ) -> _Loop:
        # Early in a later loop, the index says little about an epoch's steps.
        steps_per_epoch = (
            old_end if is_nested else max(self._scale.steps_per_epoch(index), MIN_RESOLUTION)
        )
        if old_end <= 0 or not self._scale.follows_world_size(old_end, end, steps_per_epoch):
            return _Loop.UNSCALED
        if index >= old_end:
            # Treat a finished loop with a larger end as extended, even if the end happens to have
            # grown in proportion to the batches per epoch.
            is_extended = may_be_extended and not is_nested and index < end
            return _Loop.UNSCALED if is_extended else _Loop.FINISHED
        if is_nested:
            return _Loop.OVER_LOADER if self._has_loader else _Loop.NESTED
        return _Loop.OUTER

    def _move(self, loop: _Loop, index: int, old_end: int, end: int) -> int:
        match loop:
            case _Loop.FINISHED:
                return end
            case _Loop.OVER_LOADER:
                # Rounding up keeps the loop from running past its loader's end.
                fraction_done = Fraction(index, old_end) - self._scale.repeated_epochs
                return max(math.ceil(fraction_done * end), 0)
            case _Loop.NESTED:
                return self._scale.convert_step(index, old_end, end)
            case _Loop.OUTER if self._schedules.do_all_follow:  # both must end together
                return self._scale.convert_step(index, old_end, end)
        return index
