"""Keeps schedules and loops over steps at the same fraction of the training on another world size.

A script that computes a schedule's length from `len(loader)` declares another length on another
number of ranks, but the checkpoint brings back the old length and the old step count.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Any

from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR, ReduceLROnPlateau

from hpctrain.compat import torch_compat
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.distributed import DistributedLoader
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.errors import warn_user
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.transport.communicator import Communicator

log = logging.getLogger(__name__)

_MIN_RESOLUTION = 4
"""A guessed epoch has at least this many steps, or almost any length would seem proportional."""
_MAX_RESOLUTION = 50
"""Lengths are compared as if they were rounded to at most this many steps: to about 4 %."""


class _Schedule:
    """A scheduler, and how the script has declared it in this job. Every method is local."""

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        self.members = torch_compat.nested_schedulers(scheduler)
        self.lengths = torch_compat.schedule_lengths(scheduler)
        if self.step > 0:  # the script's own resume code has replaced what it declared
            self.lengths = [0]
        self._declared = self._read(torch_compat.SCHEDULE_SETTINGS)
        self._start = self._read(torch_compat.SCHEDULE_PROGRESS)
        group = scheduler.optimizer.param_groups[0]
        self._start_factor = float(group["lr"] / (group.get("initial_lr") or 1))
        """The share of the learning rate with which a warmup begins."""
        self._moved: list[dict[str, Any]] = []
        self._lr_factors: list[float] = []

    @property
    def step(self) -> int:
        """The scheduler's step count, which a `ChainedScheduler` leaves to its members."""
        return max(getattr(member, "last_epoch", 0) for member in self.members)

    def prepare_move(self, step: int, *, is_running: bool) -> None:
        """Compute the state that the declared schedule has after this many steps."""
        old_rates = self._replay(self.step)
        self._write(self._declared)
        new_rates = self._replay(step)
        self._moved = self._read(torch_compat.SCHEDULE_SETTINGS + torch_compat.SCHEDULE_PROGRESS)
        if is_running:
            # A factor keeps what the script or another scheduler has done to the learning rate.
            rates = zip(old_rates, new_rates, strict=True)
            self._lr_factors = [new / old if old else 1.0 for old, new in rates]

    def apply_move(self) -> None:
        """Give the restored scheduler and its optimizer the result of `prepare_move`, if any."""
        self._write(self._moved)
        groups = self.scheduler.optimizer.param_groups
        for group, factor in zip(groups, self._lr_factors, strict=False):
            group["lr"] *= factor

    def _replay(self, steps: int) -> list[float]:
        """Step the scheduler from its start, and return the rates; the optimizer is unchanged.

        Setting the step count is not enough, since most schedulers derive a rate from the last.
        """
        optimizer = self.scheduler.optimizer
        groups = optimizer.param_groups
        optimizer.param_groups = copies = [dict(group) for group in groups]
        for group in copies:
            initial_lr: Any = group.get("initial_lr", group["lr"])
            group["lr"] = float(initial_lr) * self._start_factor
        torch_compat.mark_optimizer_stepped(optimizer)
        self._write(self._start)
        for member in self.members:
            if hasattr(member, "T_i"):  # the first period of warm restarts differs between the jobs
                member.T_i = member.T_0
        for _ in range(steps):
            self.scheduler.step()
        optimizer.param_groups = groups
        return [float(group["lr"]) for group in copies]

    def _read(self, keys: tuple[str, ...]) -> list[dict[str, Any]]:
        return [{k: v for k, v in vars(member).items() if k in keys} for member in self.members]

    def _write(self, attributes: list[dict[str, Any]]) -> None:
        for member, values in zip(self.members, attributes, strict=False):
            vars(member).update(values)


class ScheduleRescaler:
    """Adapts the restored schedulers to another world size, and reports what has changed.

    Create it before anything is restored. Every method but `compare_sizes` is local.

    Args:
        comm: The communicator of the training ranks.
        objects: The objects given to `track`, by name.
        loaders: The tracked loaders, by name.
        warnings: Receives the schedulers that cannot be adapted.
    """

    def __init__(
        self,
        comm: Communicator,
        objects: Mapping[str, Any],
        loaders: Mapping[str, PositionTrackingLoader],
        warnings: ResumeWarnings,
    ) -> None:
        self._comm, self._loaders, self._warnings = comm, loaders, warnings
        self._schedules = {
            name: _Schedule(obj)
            for name, obj in objects.items()
            if isinstance(obj, LRScheduler)
            and hasattr(obj, "optimizer")  # a subclass need not call the constructor
            and not isinstance(obj, ReduceLROnPlateau)
        }
        has_scheduler = any(isinstance(obj, LRScheduler) for obj in objects.values())
        self.may_be_extended = not (loaders or has_scheduler)
        """True if a longer last loop asks for more training, even in proportion to the world size:
        nothing suggests a length in epochs, or the user has changed the script of a complete run.
        """
        self._is_prepared = False
        self._stretch = Fraction(1)
        """The new number of batches in an epoch, divided by the old one."""
        self._repeated = Fraction(0)
        """The batches, of the new size, by which the loader has gone back."""
        self._epochs = 0.0
        """The number of epochs before the checkpoint."""
        self._repeated_epochs = Fraction(0)
        """`_repeated` as a share of an epoch."""
        self._has_unmoved_schedule = any(map(_may_be_custom_scheduler, objects.values()))
        """True if a schedule may count batches, and its new length is unknown."""
        self._assumed_epoch_steps = _MAX_RESOLUTION
        """Stands in for an epoch's steps if no loader shows them: the shortest loop's."""
        self._loop_decides = False
        """True if only a loop over `steps` shows whether the training has a new length."""

    def compare_sizes(self, old_ranks: int, record: LoopRecord) -> None:
        """Find out how the batches of an epoch have changed, after the first restore. Collective.

        Args:
            old_ranks: The world size of the checkpoint.
            record: The loops of the checkpoint.
        """
        if old_ranks != self._comm.size:
            self._stretch = Fraction(old_ranks, self._comm.size)
            if "ends" not in record:  # all iterations were epochs
                self._epochs = record.get("done", 0)
            elif not self._loaders:
                ends = json.loads(record["ends"])
                self._assumed_epoch_steps = max(min(ends.values()), _MIN_RESOLUTION)
                last_loop = len(record["numbers"].split()) - 1
                self._loop_decides = str(last_loop) in ends
            changes = self._compare_loader(old_ranks)
            self._broadcast_comparison()
            self._report(f"the world size was {old_ranks} and is now {self._comm.size}{changes}")

    def move_schedules(self) -> None:
        """Move the schedulers to their new steps. Call it after each restore of the optimizers."""
        if self._stretch != 1 and not self._is_prepared:
            self._is_prepared = True
            nested = [inner for outer in self._schedules.values() for inner in outer.members[1:]]
            for name, schedule in self._schedules.items():
                counts_epochs = 0 < schedule.step <= self._epochs
                if not counts_epochs and schedule.scheduler not in nested:
                    self._prepare(name, schedule)
        for schedule in self._schedules.values():
            schedule.apply_move()

    def convert_loop_index(
        self, index: int, old_end: int, end: int, *, is_nested: bool, is_last: bool
    ) -> int:
        """Return where a loop over `steps` continues on this world size; warn if that is unsure.

        Args:
            index: The steps that the loop had made at the checkpoint.
            old_end: Its end at that time; not positive if the checkpoint does not say.
            end: Its end in this job.
            is_nested: True if it runs inside another resumable loop.
            is_last: True if no later loop had begun at the checkpoint.
        """
        if self._stretch == 1 or old_end == end:
            return index
        # Early in a later loop, the index says little about an epoch's steps.
        steps_per_epoch = (
            old_end if is_nested else max(self._steps_per_epoch(index), _MIN_RESOLUTION)
        )
        follows = old_end > 0 and self._follows_world_size(old_end, end, steps_per_epoch)
        if self.may_be_extended and is_last and not is_nested and old_end <= index < end:
            follows = False
        schedules_follow = self._is_prepared and not self._has_unmoved_schedule
        moved = index
        if follows and index >= old_end:
            moved = end
        elif follows and is_nested and self._loaders:
            # Rounding up keeps the loop from running past its loader's end.
            moved = max(math.ceil((Fraction(index, old_end) - self._repeated_epochs) * end), 0)
        elif follows and (is_nested or schedules_follow):
            # An outer loop moves only with its schedule, or the two would end apart.
            moved = self._convert_step(index, old_end, end)
        if moved != index:
            self._report(
                f"track.steps had made {index} of {old_end} steps, which now count as {moved} of "
                f"{end}. The script's own counters are not converted"
            )
        if not (follows and schedules_follow):
            self._warnings.warn(
                "changed",
                f"track.steps continues at {moved} of {end} on another world size. If its end "
                "depends on the world size, the training or its schedule ends too early or too "
                "late. Keep the number of steps: `batch_size = global_batch_size // world_size`",
            )
        return moved

    def _follows_world_size(self, old: int, new: int, steps_per_epoch: float) -> bool:
        """Return True if a length has changed by the same factor as an epoch's batches."""
        # Scripts round the length itself, or with gradient accumulation an epoch's steps.
        resolution = min(old, steps_per_epoch, _MAX_RESOLUTION)
        return abs(new / old - self._stretch) * resolution <= 1 + self._stretch

    def _steps_per_epoch(self, step: int) -> float:
        return step / self._epochs if step and self._epochs else self._assumed_epoch_steps

    def _compare_loader(self, old_ranks: int) -> str:
        """Find out how the most used loader has changed, and return a description."""
        loader = max(self._loaders.values(), key=lambda loader: loader.batches, default=None)
        if loader is None or "fingerprint" not in loader.restored_state:
            return "; the global batch size changes in proportion, unless the script adapts it"
        old_batch, old_length, old_size = _loader_sizes(loader, loader.restored_state, old_ranks)
        batch, length, size = _loader_sizes(loader, loader.state_dict(), self._comm.size)
        self._epochs = loader.num_passes
        text = ""
        if old_size and size == loader.global_batch_size:  # not if Accelerate splits the batches
            self._stretch = Fraction(old_size, size)
            text += f"; the global batch size was {old_size} and is now {size}"
        if old_length and length:
            self._stretch = Fraction(length, old_length)
            self._epochs += old_batch / old_length
            text += f"; an epoch had {old_length} batches and now has {length}"
        self._repeated = old_batch * self._stretch - batch
        if length:
            self._repeated_epochs = self._repeated / length
        return text

    def _broadcast_comparison(self) -> None:
        """Adopt rank 0's results, since unequal loaders would move the ranks apart. Collective."""
        fractions = (self._stretch, self._repeated, self._repeated_epochs)
        self._epochs, *texts = self._comm.broadcast_json([self._epochs, *map(str, fractions)])
        self._stretch, self._repeated, self._repeated_epochs = map(Fraction, texts)

    def _prepare(self, name: str, schedule: _Schedule) -> None:
        """Prepare a schedule's move if its length has followed the loader's; warn if unknown."""
        step = schedule.step
        is_one_cycle = isinstance(schedule.scheduler, OneCycleLR)
        saved = torch_compat.schedule_lengths(schedule.scheduler)
        pairs = zip(saved, schedule.lengths, strict=False)
        changed = [(old, new) for old, new in pairs if old and new and old != new]
        old, new = max(changed, default=(saved[0], saved[0]))
        if changed:
            follows = self._follows_world_size(old, new, self._steps_per_epoch(step))
        else:
            # Rounding may hide a small change, and one repeated step would make this class raise.
            follows = is_one_cycle and all(schedule.lengths)
            follows &= abs(1 - self._stretch) * self._steps_per_epoch(step) < 1
        if follows:
            new_step = self._convert_step(step, old, new)
            if step == old and not is_one_cycle:  # it has ended, as that of an earlier stage has
                new_step = new
            schedule.prepare_move(new_step, is_running=step not in (0, old))
            self._report(
                f"{name} was at step {step} of {old}, and continues at step {new_step} of {new}"
            )
        if step and ((changed and not follows) or not all(schedule.lengths)):
            self._has_unmoved_schedule = True
            if self._loop_decides:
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

    def _convert_step(self, step: int, old_length: int, new_length: int) -> int:
        """Return the step of the new schedule that belongs to the loader's new position.

        It is exact for one step per batch. With gradient accumulation it may be a few steps early,
        but never late, because `OneCycleLR` raises an error past its end.
        """
        scale = Fraction(new_length, old_length)
        # A length that was rounded up overstates the steps of the interrupted epoch.
        excess = max(step * (scale - self._stretch), Fraction(0))
        margin = min(excess, max(scale, Fraction(1)))
        return max(int(step * scale - margin - self._repeated), 0)

    def _report(self, text: str) -> None:
        if self._comm.rank == 0:
            warn_user(text)
            log.info("%s", text)


def _may_be_custom_scheduler(value: object) -> bool:
    """Return True for an object with a `step` method that is not PyTorch's, such as timm's."""
    is_known = isinstance(value, LRScheduler | GradScaler) or hasattr(value, "param_groups")
    return hasattr(type(value), "step") and not is_known


def _loader_sizes(
    loader: PositionTrackingLoader, state: Mapping[str, Any], ranks: int
) -> tuple[int, int, int]:
    """Return a loader state's batch, batches per epoch and global batch size; 0 if unknown."""
    length = state["fingerprint"]["batches"] or 0
    size = state["fingerprint"]["batch size"] or 0
    if not isinstance(loader, DistributedLoader):
        return state["taken"], length, size * ranks
    merged = ranks if loader.per_rank else 1  # its state counts the wrapped loader's batches
    return state["taken"] // merged, -(-length // merged), size * merged
