"""Decides which restored schedulers depend on the world size, and converts their step counts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR, ReduceLROnPlateau

from hpctrain import torch_compat
from hpctrain.custom_loop.resume.declared_schedule import DeclaredSchedule
from hpctrain.custom_loop.resume.epoch_scale import MIN_RESOLUTION, EpochScale
from hpctrain.custom_loop.resume.lambda_lengths import read_lambda_numbers
from hpctrain.runs.resume_warnings import ResumeWarnings


class ScheduleMover:
    """Moves a script's schedulers to the same fraction of their new length. All methods are local.

    Args:
        objects: The objects given to `track`, by name, before they are restored.
        scale: Says how an epoch has changed.
        warnings: Receives the schedulers that cannot be adapted.
        report: Tells the user about a move.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        scale: EpochScale,
        warnings: ResumeWarnings,
        report: Callable[[str], None],
    ) -> None:
        self._scale = scale
        self._warnings = warnings
        self._report = report
        self._schedules = {
            name: DeclaredSchedule(obj)
            for name, obj in objects.items()
            if isinstance(obj, LRScheduler)
            and hasattr(obj, "optimizer")  # a subclass need not call the constructor
            and not isinstance(obj, ReduceLROnPlateau)
        }
        numbers = {name: read_lambda_numbers(s.scheduler) for name, s in self._schedules.items()}
        self.numbers = {name: found for name, found in numbers.items() if found}
        """The whole numbers that the functions of each `LambdaLR` use in this job."""
        self.saved_numbers: dict[str, dict[str, int]] = {}
        """The same numbers in the job that wrote the checkpoint."""
        self._is_prepared = False
        self._has_unmoved_schedule = any(map(_may_be_custom_scheduler, objects.values()))
        """True if a schedule may count batches, and its new length is unknown."""

    @property
    def do_all_follow(self) -> bool:
        """True once every schedule that may count batches fits the new world size."""
        return self._is_prepared and not self._has_unmoved_schedule

    def move(self) -> None:
        """Move the schedulers to their new steps, which the first call computes."""
        if self._scale.stretch != 1 and not self._is_prepared:
            self._is_prepared = True
            # The first member is the scheduler itself. The others move together with it.
            nested = [inner for outer in self._schedules.values() for inner in outer.members[1:]]
            for name, schedule in self._schedules.items():
                counts_epochs = 0 < schedule.step <= self._scale.epochs
                if not counts_epochs and schedule.scheduler not in nested:
                    self._prepare(name, schedule)
        for schedule in self._schedules.values():
            schedule.apply_move()

    def _prepare(self, name: str, schedule: DeclaredSchedule) -> None:
        """Compute a scheduler's new step if its length has scaled with the batches per epoch.

        Warns if the new length cannot be determined.
        """
        step = schedule.step
        if lengths := self._find_lambda_lengths(name, step):
            new_step = self._scale.convert_step(step, *lengths)
            schedule.prepare_jump(new_step)
            self._report(f"{name} was at step {step}, and continues at step {new_step}")
            return
        is_one_cycle = isinstance(schedule.scheduler, OneCycleLR)
        knows_lengths = all(schedule.lengths)
        saved = torch_compat.schedule_lengths(schedule.scheduler)
        pairs = zip(saved, schedule.lengths, strict=False)
        changed = [(old, new) for old, new in pairs if old and new and old != new]
        # Of the lengths that have changed, the longest stands for the whole schedule.
        old, new = max(changed, default=(saved[0], saved[0]))
        if changed:
            follows = self._scale.follows_world_size(old, new, self._scale.steps_per_epoch(step))
        else:
            # Rounding may hide a small change in length, and `OneCycleLR` raises an error if a
            # repeated step takes it past its end.
            change_per_epoch = abs(1 - self._scale.stretch) * self._scale.steps_per_epoch(step)
            follows = is_one_cycle and knows_lengths and change_per_epoch < 1
        if follows:
            new_step = self._scale.convert_step(step, old, new)
            if step == old and not is_one_cycle:
                # A finished schedule, such as that of an earlier training stage, stays finished.
                new_step = new
            is_running = step not in (0, old)  # neither at its start nor at its end
            schedule.prepare_move(new_step, is_running=is_running)
            self._report(
                f"{name} was at step {step} of {old}, and continues at step {new_step} of {new}"
            )
        has_unexplained_change = bool(changed) and not follows
        if step and (has_unexplained_change or not knows_lengths):
            self._has_unmoved_schedule = True
            if self._scale.loop_decides:  # `LoopIndexConverter` warns if that is needed
                return
            self._warnings.warn(
                "changed",
                f"{name} ({type(schedule.scheduler).__name__}) steps more than once per epoch, and "
                "the number of batches in an epoch has changed with the world size. hpctrain "
                "cannot tell how long the schedule should now be, so it may end too early or too "
                "late. If it is a function of the step, as a LambdaLR is, write before "
                "scheduler.step(): `scheduler.last_epoch = epoch * len(loader) + loader.batch - 1` "
                "(with gradient accumulation, count updates instead). Or keep the number of "
                "batches: `batch_size = global_batch_size // world_size`",
            )

    def _find_lambda_lengths(self, name: str, step: int) -> tuple[int, int] | None:
        """Return a `LambdaLR`'s old and new length, if that has scaled with the epoch's batches."""
        saved = self.saved_numbers.get(name, {})
        pairs = [(saved.get(key, new), new) for key, new in self.numbers.get(name, {}).items()]
        # The largest number that has changed stands for the whole schedule.
        old, new = max(((old, new) for old, new in pairs if old != new), default=(0, 0))
        # A number that changes the other way, such as the world size itself, is no length.
        if min(old, new) < MIN_RESOLUTION or (new > old) != (self._scale.stretch > 1):
            return None
        # A fixed number of steps may be the real length, of which only the warm-up has changed.
        if any(number == same >= max(old, step) for number, same in pairs):
            return None
        follows = self._scale.follows_world_size(old, new, self._scale.steps_per_epoch(step))
        return (old, new) if follows else None


def _may_be_custom_scheduler(value: object) -> bool:
    """Return True for an object with a `step` method that is not PyTorch's, such as timm's."""
    is_known = isinstance(value, LRScheduler | GradScaler) or hasattr(value, "param_groups")
    return hasattr(type(value), "step") and not is_known
