"""Where a run stands: steps, samples and epochs, and how far it has to go."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import torch

from hpctrain.config_base import Train
from hpctrain.state import Counter, Placed, State

NO_END = 2**62
"""`Clock.total_samples` of a run whose end is not known yet."""


class Reached(Protocol):
    """How far a training has come, as its record and its status say it."""

    @property
    def step(self) -> int: ...
    @property
    def samples(self) -> int: ...
    @property
    def epoch(self) -> float: ...
    @property
    def progress(self) -> float:
        """Fraction of the whole, 0 to 1."""
        ...

    @property
    def done(self) -> bool: ...


@dataclass(frozen=True)
class Stand:
    """How far a training was at a moment; see `Reached`."""

    step: int
    samples: int
    epoch: float
    progress: float = 0.0
    done: bool = False


@dataclass
class Clock:
    """Counts optimiser steps and samples over all ranks; equal on all ranks.

    Learning-rate schedules and the end of the run live on the sample clock, so that they do not
    move when the batch size changes; `train.steps` alone counts steps.
    """

    samples_per_epoch: int
    total_samples: int
    """What schedules take as the whole run; the run ends there unless `total_steps` is given."""
    total_steps: int | None
    released_total: int | None = None
    """`total_samples` as release 0.1.0 took it, as if every batch of an epoch were whole."""
    as_released: bool = False
    """Whether the run began with that release, and so keeps that schedule."""
    step: int = 0
    samples: int = 0
    own_step: int = 0
    """Steps of this rank; `step` is their mean over ranks, where these go at their own pace."""
    own_samples: int = 0
    """Samples of this rank, beyond `samples_before`."""
    samples_before: int = 0
    """Samples that the ranks took together before each of them counted its own."""
    seconds: float = 0.0
    """Since the start of this attempt, as last heard from all ranks."""
    used: float | None = None
    """How much of `train.budget` is used, from 0 to 1, where that is the length of the run."""
    own_pace: bool = False
    """Whether ranks make unequal numbers of steps; `step` and `samples` then follow what all ranks
    have said."""

    @classmethod
    def of(cls, train: Train, samples_per_epoch: int, batch_global: int) -> Clock:
        """The clock of a run. `batch_global` turns steps into samples for the schedule. Local.

        The last batch of an epoch is what is left of it.
        """
        if train.steps is not None:
            epochs, more = divmod(train.steps, -(-samples_per_epoch // batch_global))
            samples = epochs * samples_per_epoch + more * batch_global
            whole = train.steps * batch_global
            return cls(samples_per_epoch, samples, train.steps, released_total=whole)
        if train.samples is not None:
            return cls(samples_per_epoch, train.samples, None)
        if train.budget is not None:
            return cls(samples_per_epoch, NO_END, None, used=0.0)
        assert train.epochs is not None
        return cls(samples_per_epoch, max(1, round(train.epochs * samples_per_epoch)), None)

    @property
    def epoch(self) -> float:
        """Epochs passed, with fraction."""
        return self.samples / self.samples_per_epoch

    @property
    def done(self) -> bool:
        """Whether the run has all its steps or samples."""
        if self.total_steps is not None:
            return self.step >= self.total_steps
        return self.samples >= self.total_samples

    @property
    def progress(self) -> float:
        """Fraction of the run that has passed, 0 to 1."""
        if self.used is not None:
            return min(1.0, self.used)
        if self.total_steps is not None:
            return min(1.0, self.step / self.total_steps)
        return min(1.0, self.samples / self.total_samples)

    @property
    def samples_left(self) -> int | None:
        """Samples until the end; None when steps decide."""
        if self.total_steps is not None or self.used is not None or self.own_pace:
            return None
        return self.total_samples - self.samples

    def stand(self) -> Stand:
        """How far it is at present. Local."""
        return Stand(self.step, self.samples, self.epoch, self.progress, self.done)

    def advance(self, batch_global: int, batch_local: int) -> None:
        """One step with so many samples is done. Local."""
        self.own_step += 1
        self.own_samples += batch_local
        if not self.own_pace:
            self.step += 1
            self.samples += batch_global

    def follow(self, steps_done: float, samples_done: float, size: int) -> None:
        """Take what all ranks have done, summed, where they go at their own pace. Local."""
        if self.own_pace:
            self.step = int(steps_done) // size
            self.samples = self.samples_before + int(samples_done)

    def state(self) -> State:
        """Local. At their own pace, ranks in another number go on with the old ones' mean of steps.

        Samples keep their sum.
        """
        counters: dict[str, Counter] = {
            "step": self.step,
            "samples": self.samples,
            "as_released": self.as_released,
        }
        if not self.own_pace:
            return State(counters=counters)
        steps, samples = torch.tensor([[self.own_step], [self.own_samples]], dtype=torch.float64)
        own = {
            "own_steps": Placed(steps, "per_rank", "mean"),
            "own_samples": Placed(samples, "per_rank", "sum"),
        }
        return State(own, counters | {"samples_before": self.samples_before})

    def load_state(self, state: State) -> None:
        """Local."""
        self.step = int(state.counters["step"] or 0)
        self.samples = int(state.counters["samples"] or 0)
        self.as_released = bool(state.counters.get("as_released", True))
        if self.as_released and self.released_total is not None:
            self.total_samples = self.released_total
        self.own_step, self.own_samples, self.samples_before = self.step, 0, self.samples
        if "own" in state.tensors:  # of release 0.1.0, which kept no sum of the ranks' samples
            self.own_step = int(state.tensors["own"].tensor[0])
        if "own_steps" in state.tensors:
            self.own_step = int(state.tensors["own_steps"].tensor)
            self.own_samples = int(state.tensors["own_samples"].tensor)
            self.samples_before = int(state.counters["samples_before"] or 0)


class Every:
    """Fires when a counter has passed another multiple of a period; 0 or None never fires."""

    def __init__(self, period: float | None) -> None:
        self._period = period or 0.0
        self.fired = 0
        """Multiples passed so far; part of the run's state."""

    def due(self, value: float) -> bool:
        """Whether a multiple was passed since the last time this said so. Local."""
        passed = self._passed(value)
        fires, self.fired = passed > self.fired, max(passed, self.fired)
        return fires

    def resume(self, fired: int, value: float) -> None:
        """Go on at `value`, where an earlier start, maybe of another period, had `fired`. Local.

        What was due there stays due.
        """
        self.fired = min(fired, self._passed(value))

    def _passed(self, value: float) -> int:
        return int(value / self._period + 1e-9) if self._period else 0
