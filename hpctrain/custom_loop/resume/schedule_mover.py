"""Gives restored schedulers the length that the script declares now, and converts their steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from hpctrain import torch_compat
from hpctrain.custom_loop.resume.declared_schedule import DeclaredSchedule, is_schedule
from hpctrain.custom_loop.resume.epoch_scale import MIN_RESOLUTION, EpochScale
from hpctrain.custom_loop.resume.lambda_lengths import read_lambda_numbers
from hpctrain.custom_loop.resume.schedule_history import ScheduleHistory
from hpctrain.errors import ConfigError
from hpctrain.runs.resume_warnings import ResumeWarnings

_MAX_SHOWN = 3


class ScheduleMover:
    """Adapts a script's schedulers to their new length. All methods are local.

    If the world size has changed the length, a scheduler moves to the same fraction of it. If the
    user has changed it, the scheduler stays at its step.

    Args:
        objects: The objects given to `track`, by name, before they are restored.
        scale: Says how an epoch has changed.
        history: Says what the previous job has declared, and receives this job's declarations.
        warnings: Receives the schedulers that cannot be adapted.
        report: Tells the user about a move.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        scale: EpochScale,
        history: ScheduleHistory,
        warnings: ResumeWarnings,
        report: Callable[[str], None],
    ) -> None:
        self._scale = scale
        self._history = history
        self._warnings = warnings
        self._report = report
        self._schedules = {n: DeclaredSchedule(n, o) for n, o in objects.items() if is_schedule(o)}
        for schedule in self._schedules.values():
            history.note(schedule.label, schedule.settings)
        numbers = {name: read_lambda_numbers(s.scheduler) for name, s in self._schedules.items()}
        self.numbers = {name: found for name, found in numbers.items() if found}
        """The whole numbers that the functions of each `LambdaLR` use in this job."""
        self._is_prepared = False
        self._has_unmoved_schedule = any(map(_may_be_custom_scheduler, objects.values()))
        """True if a schedule may count batches, and its new length is unknown."""
        self._unexplained: set[str] = set()
        """The schedulers that count batches, and whose length the world size does not explain."""

    @property
    def do_all_follow(self) -> bool:
        """True once every schedule that may count batches fits the new world size."""
        return self._is_prepared and not self._has_unmoved_schedule

    def move(self) -> None:
        """Give the restored schedulers their new settings and steps, which are computed once.

        Raises:
            ConfigError: A schedule's length has changed, and its new course is unknown.
        """
        is_resized = self._scale.stretch != 1
        # The first member is the scheduler itself. The others move together with it.
        nested = [inner for outer in self._schedules.values() for inner in outer.members[1:]]
        outermost = {n: s for n, s in self._schedules.items() if s.scheduler not in nested}
        for name, schedule in outermost.items():
            counts_epochs = 0 < schedule.step <= self._scale.epochs
            is_affected = is_resized and schedule.may_count_batches and not counts_epochs
            if is_affected and not self._is_prepared:
                self._prepare(name, schedule)
            # A loop over `steps` whose new end is unexplained stays at its step, like its schedule.
            has_new_end = self._history.length_ratio != 1 and not self._history.counts_epochs
            if is_affected and schedule.step and not (has_new_end and name in self._unexplained):
                self._refuse_two_changes(name, schedule)
            elif not schedule.moved:
                self._follow_declaration(name, schedule)
        self._is_prepared = is_resized
        for schedule in outermost.values():
            schedule.apply_move()

    def _follow_declaration(self, name: str, schedule: DeclaredSchedule) -> None:
        """Compute a scheduler's state at its present step, if the user has changed its settings."""
        history = self._history
        changes = schedule.find_changes(history)
        if changes and all(history.is_rest(*pair, schedule.step) for pair in changes.values()):
            return
        shown = [f"{key} was {old} and is now {new}" for key, (old, new) in changes.items()]
        text = "; ".join(shown[:_MAX_SHOWN]) or "the run has another length"
        if not schedule.can_replay:
            # A length is a whole number. One that follows the world size must not end a job.
            has_new_length = any(type(new) is int for _, new in changes.values())
            if has_new_length and not history.is_restart and self._scale.stretch == 1:
                self._refuse(schedule, f"{text}, but it has its own step method")
            return
        numbers = self.numbers.get(name)
        has_new_numbers = history.saved_numbers.get(name, numbers) != numbers
        may_have_new_function = has_new_numbers or history.length_ratio != 1
        if not changes and not (may_have_new_function and schedule.uses_function):
            return
        try:
            schedule.prepare_redeclaration()
        except Exception as error:  # as from a `OneCycleLR` that now ends before this step
            self._refuse(schedule, f"{text}, but it fails to reach step {schedule.step} ({error})")
            return
        if changes:
            self._report(f"{name} continues at step {schedule.step} of its new schedule: {text}")

    def _refuse_two_changes(self, name: str, schedule: DeclaredSchedule) -> None:
        """Refuse new epochs on a new world size, unless a scheduler's length shows what it is."""
        ratio = self._history.length_ratio
        if ratio == 1 or not self._history.counts_epochs or self._history.is_restart:
            return
        # With twice the epochs on twice the ranks, any length looks like a fixed one.
        cancel_out = math.isclose(ratio * self._scale.stretch, 1, rel_tol=0.05)
        if cancel_out or name in self._unexplained:
            self._refuse(
                schedule,
                "it counts batches, and both the number of epochs and their batches have changed",
                "Change the epochs first, with the checkpoint's batch size and number of ranks",
            )

    def _refuse(
        self, schedule: DeclaredSchedule, cause: str, remedy: str = "Restore the earlier length"
    ) -> None:
        if not self._warnings.is_ignored("changed"):
            raise ConfigError(
                f"hpctrain cannot tell how the schedule of {schedule.label} goes on: {cause}. "
                f"{remedy}, or begin a run in another folder. To continue with the checkpoint's "
                'schedule, pass ignore_warnings=["changed"]'
            )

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
            self._unexplained.add(name)
            if self._scale.loop_decides:  # `LoopIndexConverter` warns if that is needed
                return
            self._warnings.warn(
                "changed",
                f"{schedule.label} steps more than once per epoch, and "
                "the number of batches in an epoch has changed. hpctrain "
                "cannot tell how long the schedule should now be, so it may end too early or too "
                "late. If it is a function of the step, as a LambdaLR is, write before "
                "scheduler.step(): `scheduler.last_epoch = epoch * len(loader) + loader.batch - 1` "
                "(with gradient accumulation, count updates instead). Or keep the number of "
                "batches: `batch_size = global_batch_size // world_size`",
            )

    def _find_lambda_lengths(self, name: str, step: int) -> tuple[int, int] | None:
        """Return a `LambdaLR`'s old and new length, if that has scaled with the epoch's batches."""
        saved = self._history.saved_numbers.get(name, {})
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
