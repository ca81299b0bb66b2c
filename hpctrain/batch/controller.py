"""Asks the batch policy what the next step takes.

A policy that needs nothing measured is asked before every step; others every `batch.check_every`
steps and at the end of an epoch. All ranks see the same numbers, to the last bit, and so decide
alike. What it decided holds until it is asked again, the step size's factor too: both stand in
batch_plan.jsonl and can be replayed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import astuple, dataclass, replace
from typing import Any
from zlib import crc32

import numpy as np
import torch

from hpctrain.batch import BatchConfig, Decision, Seen, StepTimes
from hpctrain.batch.lr_schedule import LrConfig, adascale_gain
from hpctrain.batch.policy import LOSSES
from hpctrain.batch.step_time_model import TimesFit
from hpctrain.clock import Clock
from hpctrain.models.flat import FlatModel
from hpctrain.noise.epoch_diversity import EpochDiversity
from hpctrain.noise.estimate import GroupSums, NoiseEstimate
from hpctrain.noise.measurement import Measurement
from hpctrain.noise.per_sample_gradients import refuse_batch_norm
from hpctrain.state import Placed, State
from hpctrain.transport.control_message import Sums

_ALIKE = 0.1
"""Where ranks hear of several steps at once, a short last batch of an epoch lowers their mean: up
to such a share it counts as the batch that was decided."""


@dataclass(frozen=True)
class Next:
    """What the next step takes."""

    decision: Decision
    considered: bool = False
    """Whether the policy weighed something, or changed something: it is written down."""
    changes_batch: bool = False
    """Whether it differs from the batch before; people are told."""


class BatchControl:
    """The batch policy of one run at work.

    Args:
        config: The table [batch].
        lr: The table [lr].
        ranks: How many.
        replicas: How many.
        flat: The model.
        measurement: What the policy sees comes from it.
        whole_set: B_S over the whole training set at the present parameters, for a policy that asks
            for it at the end of epochs; collective.

    Raises:
        ConfigError: so many ranks cannot share such batches, or the policy asks for gradients of
            single samples, which a model with batch normalisation does not have.
    """

    def __init__(
        self,
        config: BatchConfig,
        lr: LrConfig,
        *,
        ranks: int,
        replicas: int,
        flat: FlatModel,
        measurement: Measurement,
        whole_set: Callable[[], float],
    ) -> None:
        config.require_ranks(ranks)
        if "oracle" in config.needs:
            refuse_batch_norm(flat.module)
        self._config, self._lr = config, lr
        self._ranks, self._replicas = ranks, replicas
        self._flat, self._measurement, self._whole_set = flat, measurement, whole_set
        self._policy = config.build()
        self._settings = crc32(f"{config!r} {lr!r} {replicas}".encode())
        self._held: Decision | None = None
        self._outdated = False
        """Whether it was made by other settings, before this start."""
        self._times = TimesFit()
        self._told = Sums()
        self._losses: deque[tuple[int, float]] = deque(maxlen=LOSSES)
        self._fixed_times: StepTimes | None = None
        self._epoch = None
        if "epoch" in config.needs:
            self._epoch = EpochDiversity(flat.n_params, flat.grads_P.device)
        self._epochs = 0
        """Whole ones that have passed."""
        self._epoch_b_s: float | None = None

    def next(self, clock: Clock) -> Next:
        """Collective where the policy or the step size goes by what is measured, else local."""
        epochs = clock.samples // clock.samples_per_epoch
        ended, self._epochs = epochs > self._epochs, epochs
        if ended:
            self._close_epoch(epochs - 1)
        looks = bool(self._config.needs) or self._goes_by_noise
        waits = looks and not ended and clock.step % self._config.check_every
        if self._held and waits and not self._outdated:
            return Next(self._held)
        seen = self._seen(clock)
        if looks and self._replicas == 1:
            seen = self._as_rank_0(seen)
        found = self._policy.decide(seen)
        found = replace(found, gain=found.gain * self._rule_gain(found.batch_global, seen.noise))
        before, self._held, self._outdated = self._held, found, False
        resized = before is not None and before.batch_global != found.batch_global
        found = explained(found, before, seen.splits)
        return Next(found, considered=bool(found.reason), changes_batch=resized)

    def take(self, sums: GroupSums | None) -> None:
        """Local. A step's groups, with the step's mean gradient in the flat gradient.

        A step without groups counts as noisy as the latest that had some: a single rank has them at
        every 8th step.
        """
        latest = self._measurement.latest
        if self._epoch is None or latest is None or not self._measures(self._epochs):
            return
        samples, mean_grad_P = self._measurement.samples, self._flat.grads_P
        mean_sq = sums.mean_sq if sums else float(mean_grad_P.double().square().sum())
        s2, _ = latest.moments()
        self._epoch.add(samples * mean_sq + (samples - 1) * s2, samples, mean_grad_P)

    def take_reduced(self, step: int, sums: Sums) -> None:
        """Local. Take in what all ranks said after `step` steps: losses, and the times of steps."""
        told, self._told = self._told, sums
        timed = sums.steps_timed - told.steps_timed
        if "times" not in self._config.needs:
            return
        if sums.samples:
            self._losses.append((step, sums.loss / sums.samples))
        if timed <= 0:
            return
        samples = (sums.samples_timed - told.samples_timed) * self._ranks / timed
        if self._held and abs(samples / self._held.batch_global - 1.0) < _ALIKE:
            samples = self._held.batch_global
        step_s = (sums.step_s - told.step_s - (sums.sync_s - told.sync_s)) / timed
        # Meetings are rare and dear: a median of some steps would leave them out.
        step_s += sums.sync_s / sums.steps_timed
        self._times.add(round(samples), step_s, (sums.compute_s - told.compute_s) / timed)

    def fix_times(self, times: StepTimes) -> None:
        """Local. From now on the policy sees these times, whatever steps take.

        For studies on ranks whose own times tell nothing.
        """
        self._fixed_times = times

    def state(self) -> State:
        """Local, after `Measurement.finish_pending`."""
        parts = {"policy": self._policy.state(), "times": self._times.state()}
        if self._epoch is not None:
            parts["epoch"] = self._epoch.state()
        whole = State.nested(parts)
        whole.tensors["losses"] = Placed(torch.tensor(list(self._losses), dtype=torch.float64))
        if self._epoch_b_s is not None:
            whole.tensors["epoch_b_s"] = Placed(
                torch.tensor([self._epoch_b_s], dtype=torch.float64)
            )
        whole.counters |= {"ranks": self._ranks, "epochs": self._epochs}
        whole.counters |= {"kind": self._config.kind, "settings": self._settings}
        if self._held is not None:
            whole.counters |= {"batch_global": self._held.batch_global, "gain": self._held.gain}
        return whole

    def load_state(self, state: State) -> None:
        """Local. Times of another number of ranks are forgotten, and a policy of another kind."""
        counters, tensors = state.counters, state.tensors
        policy, epoch = state.below("policy"), state.below("epoch")
        if policy != State() and counters.get("kind", self._config.kind) == self._config.kind:
            self._policy.load_state(policy)
        if counters["ranks"] == self._ranks:
            self._times.load_state(state.below("times"))
        if self._epoch is not None and epoch.tensors:
            self._epoch.load_state(epoch)
        self._epochs = int(counters["epochs"] or 0)
        self._epoch_b_s = float(tensors["epoch_b_s"].tensor) if "epoch_b_s" in tensors else None
        self._losses.clear()
        self._losses.extend((int(s), loss) for s, loss in tensors["losses"].tensor.tolist())
        if "batch_global" in counters:
            batch, gain = counters["batch_global"], counters["gain"]
            self._held = Decision(int(batch or 0), float(gain or 0.0))
        self._outdated = counters.get("settings", self._settings) != self._settings

    @property
    def _goes_by_noise(self) -> bool:
        by_rule = self._lr.kind == "adascale" and not self._config.replays
        return "noise" in self._config.needs or by_rule

    def _seen(self, clock: Clock) -> Seen:
        return Seen(
            step=clock.step,
            samples=clock.samples,
            epoch=clock.epoch,
            samples_per_epoch=clock.samples_per_epoch,
            ranks=self._ranks,
            noise=self._measurement.estimate() if self._goes_by_noise else None,
            latest=self._measurement.latest,
            times=self._fixed_times or self._times.times,
            epoch_diversity=self._epoch_b_s,
            losses=tuple(self._losses),
            splits=self._measurement.form == "pieces",
        )

    def _as_rank_0(self, seen: Seen) -> Seen:
        """Collective. The noise as rank 0 sees it.

        The length of the mean gradient is each rank's own work, and its last digits depend on the
        number of threads. Replicas compare sums over all ranks, in which nothing is a rank's own.
        """
        noise, latest = seen.noise, seen.latest
        return replace(
            seen,
            noise=noise and NoiseEstimate(*self._of_rank_0(*astuple(noise))),
            latest=latest and GroupSums(*self._of_rank_0(*astuple(latest))),
        )

    def _of_rank_0(self, *mine: Any) -> list[Any]:
        """Collective. Its numbers in place of this rank's, of the same types."""
        numbers = np.array(mine, np.float64)
        self._measurement.comm.broadcast(numbers, 0)
        return [type(own)(number) for own, number in zip(mine, numbers.tolist(), strict=True)]

    def _rule_gain(self, batch_global: int, noise: NoiseEstimate | None) -> float:
        """What [lr] kind = "adascale" makes of this batch; 1 for other kinds and in a replay."""
        if self._lr.kind != "adascale" or self._config.replays:
            return 1.0
        assert self._lr.reference_batch is not None
        b_s = 1.0 if noise is None else noise.b_s if noise.resolved else noise.low
        batch = batch_global / self._replicas
        return adascale_gain(batch, self._lr.reference_batch, max(b_s - 1.0, 0.0))

    def _measures(self, epoch: int) -> bool:
        batch = self._held.batch_global if self._held else self._config.batch_global
        return self._config.measures(epoch, batch)

    def _close_epoch(self, epoch: int) -> None:
        """What the epoch that has just ended says of its diversity, where somebody asks for it."""
        self._epoch_b_s = None
        if not self._measures(epoch):
            return
        if self._epoch is not None:
            if self._epoch.samples:
                (self._epoch_b_s,) = self._of_rank_0(self._epoch.b_s())
            self._epoch.reset()
        else:
            (self._epoch_b_s,) = self._of_rank_0(self._whole_set())


def explained(found: Decision, before: Decision | None, splits: bool) -> Decision:
    """The same with a reason wherever something changes: only then is it in the plan. Local, pure.

    Args:
        found: What was decided.
        before: What held before; None at the start of the run.
        splits: `Seen.splits`, by which the first line tells how to repeat the run.
    """
    changes, facts = "", found.facts
    if before is None:
        changes, facts = f"{found.batch_global} to start with", facts | {"splits": splits}
    elif found.batch_global != before.batch_global:
        changes = f"{before.batch_global} -> {found.batch_global}"
    elif found.gain != before.gain:
        changes = f"step size x {found.gain:.3g}"
    return replace(found, reason=found.reason or changes, facts=facts)
