"""Training progress counters (steps, samples, epochs) and triggers for periodic actions."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Protocol

import torch

from hpctrain.config_base import Train
from hpctrain.state import Counter, Placed, State

UNBOUNDED_SAMPLES = 2**62
"""The value of `TrainingClock.total_samples` while the length of the run is not known yet."""


class TrainingProgress(Protocol):
    """Read-only view of how far training has come: steps, samples, epochs and completed fraction.

    These are the values reported in metrics.jsonl and status.json.
    """

    @property
    def step(self) -> int: ...
    @property
    def samples(self) -> int: ...
    @property
    def epoch(self) -> float: ...
    @property
    def progress(self) -> float:
        """The fraction of training that is complete, from 0 to 1."""

    @property
    def done(self) -> bool: ...


@dataclass(frozen=True)
class ProgressSnapshot:
    """An immutable copy of the training progress (step, samples, epoch) at one moment."""

    step: int
    samples: int
    epoch: float
    progress: float = 0.0
    done: bool = False


@dataclass
class TrainingClock:
    """Counts optimizer steps and samples over all ranks. Identical on all ranks.

    Learning-rate schedules and the end of the run are measured in samples, so that they do not move
    when the batch size changes. Only `train.steps` is measured in steps.
    """

    samples_per_epoch: int
    total_samples: int
    """The run length that schedules use. Training ends there unless `total_steps` is set."""
    total_steps: int | None
    step: int = 0
    samples: int = 0
    local_step: int = 0
    """Steps taken by this rank. In asynchronous training, `step` is their mean over ranks."""
    local_samples: int = 0
    """Samples processed by this rank, not counting `samples_before`."""
    samples_before: int = 0
    """Samples that all ranks had processed before each began to count `local_samples`."""
    seconds: float = 0.0
    """Seconds since the start of this attempt, as of the last control all-reduce."""
    budget_used: float | None = None
    """The used fraction of `train.budget` (0 to 1), if a budget sets the length of the run."""
    asynchronous: bool = False
    """True if ranks take unequal numbers of steps. `step` and `samples` are then derived from the
    all-reduced totals.
    """

    @classmethod
    def from_config(cls, train: Train, samples_per_epoch: int, batch_global: int) -> TrainingClock:
        """Create the step and sample counters for the training length set in [train].

        `batch_global` converts a length in steps to samples for the learning-rate schedule. The
        last batch of an epoch holds only the remaining samples.
        """
        if train.steps is not None:
            steps_per_epoch = math.ceil(samples_per_epoch / batch_global)
            epochs, extra_steps = divmod(train.steps, steps_per_epoch)
            samples = epochs * samples_per_epoch + extra_steps * batch_global
            return cls(samples_per_epoch, samples, train.steps)
        if train.samples is not None:
            return cls(samples_per_epoch, train.samples, total_steps=None)
        if train.budget is not None:
            return cls(samples_per_epoch, UNBOUNDED_SAMPLES, total_steps=None, budget_used=0.0)
        assert train.epochs is not None
        samples = max(1, round(train.epochs * samples_per_epoch))
        return cls(samples_per_epoch, samples, total_steps=None)

    @property
    def epoch(self) -> float:
        """The number of epochs completed, including the fraction of the current one."""
        return self.samples / self.samples_per_epoch

    @property
    def done(self) -> bool:
        """True once training has reached its total number of steps or samples."""
        if self.total_steps is not None:
            return self.step >= self.total_steps
        return self.samples >= self.total_samples

    @property
    def progress(self) -> float:
        """The fraction of training that is complete, from 0 to 1."""
        if self.budget_used is not None:
            return min(1.0, self.budget_used)
        if self.total_steps is not None:
            return min(1.0, self.step / self.total_steps)
        return min(1.0, self.samples / self.total_samples)

    @property
    def samples_left(self) -> int | None:
        """The number of samples left to train on, or None if that number is not fixed.

        It is not fixed if steps or a budget set the length, or if training is asynchronous.
        """
        if self.total_steps is not None or self.budget_used is not None or self.asynchronous:
            return None
        return self.total_samples - self.samples

    def snapshot(self) -> ProgressSnapshot:
        """Return an immutable copy of the current training progress."""
        return ProgressSnapshot(self.step, self.samples, self.epoch, self.progress, self.done)

    def count_step(self, batch_global: int, batch_local: int) -> None:
        """Add one finished optimizer step and its batch to the step and sample counters."""
        self.local_step += 1
        self.local_samples += batch_local
        if not self.asynchronous:
            self.step += 1
            self.samples += batch_global

    def set_from_allreduced_counts(self, steps_done: float, samples_done: float, size: int) -> None:
        """Update the global step and sample counts from their sums over all ranks.

        This applies only to asynchronous training, in which ranks take unequal numbers of steps.
        `step` becomes the mean over ranks.
        """
        if self.asynchronous:
            self.step = int(steps_done) // size
            self.samples = self.samples_before + int(samples_done)

    def state(self) -> State:
        """Return the step and sample counters for a checkpoint.

        If an asynchronous run resumes at another world size, every rank continues from the mean of
        the old ranks' steps. The sum of their samples is preserved.
        """
        counters: dict[str, Counter] = {"step": self.step, "samples": self.samples}
        if not self.asynchronous:
            return State(counters=counters)
        counts = [[self.local_step], [self.local_samples]]
        steps, samples = torch.tensor(counts, dtype=torch.float64)
        tensors = {
            "own_steps": Placed(steps, "per_rank", "mean"),
            "own_samples": Placed(samples, "per_rank", "sum"),
        }
        return State(tensors, counters | {"samples_before": self.samples_before})

    def load_state(self, state: State) -> None:
        """Restore the step and sample counters from a checkpoint."""
        self.step = int(state.counters["step"] or 0)
        self.samples = int(state.counters["samples"] or 0)
        self.local_step = self.step
        self.local_samples = 0
        self.samples_before = self.samples
        if "own_steps" in state.tensors:
            self.local_step = int(state.tensors["own_steps"].tensor)
            self.local_samples = int(state.tensors["own_samples"].tensor)
            self.samples_before = int(state.counters["samples_before"] or 0)


class IntervalTrigger:
    """Decides when a periodic action, such as logging or checkpointing, is due.

    It fires whenever a counter (steps or epochs, for example) passes a multiple of the period. A
    period of 0 or None never fires.
    """

    def __init__(self, period: float | None) -> None:
        self._period = period or 0.0
        self.fired = 0
        """The number of multiples passed so far. It is stored in checkpoints."""

    def should_fire(self, value: float) -> bool:
        """Return True if a periodic action, such as logging, is due at the counter `value`.

        It is due if `value` has passed a new multiple of the period since the last call.
        """
        passed = self._count_elapsed_periods(value)
        fires = passed > self.fired
        self.fired = max(passed, self.fired)
        return fires

    def restore_from_checkpoint(self, fired: int, value: float) -> None:
        """Restore how many periods have already fired, when resuming from a checkpoint.

        `fired` is the saved count and `value` the counter's current value. The period may have been
        different before the restart; an action that was due then stays due.
        """
        self.fired = min(fired, self._count_elapsed_periods(value))

    def _count_elapsed_periods(self, value: float) -> int:
        # Without the margin, 0.3 / 0.1 would be rounded down to 2.
        return int(value / self._period + 1e-9) if self._period else 0
