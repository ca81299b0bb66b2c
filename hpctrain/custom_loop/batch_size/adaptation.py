"""Lets a batch size policy choose the number of backward passes of a script's updates."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor

from hpctrain.batch import BatchTable, Decision, Diversity
from hpctrain.batch.batch_size_controller import BatchController
from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.builders.batch import build_policy
from hpctrain.clock import UNBOUNDED_SAMPLES, TrainingClock
from hpctrain.custom_loop.batch_size.accumulation import GradientAccumulator
from hpctrain.custom_loop.batch_size.arguments import BatchOptions, fit_policy_to_loader
from hpctrain.custom_loop.batch_size.measurement import DiversityMeasurement, ScriptLoop
from hpctrain.custom_loop.batch_size.schedules import ScheduleFollower
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.errors import warn_user
from hpctrain.state import State
from hpctrain.transport.control_allreduce import SummedStepStats


class AdaptiveBatchSize(DiversityMeasurement):
    """Lets a batch size policy choose how many backward passes each update of a script has.

    It takes the arguments of `DiversityMeasurement`. Collective to create.

    Raises:
        UsageError: The policy's sizes cannot be reached with the loader's batches.
    """

    logs_decisions = True

    def __init__(
        self, loop: ScriptLoop, options: BatchOptions, loaders: list[PositionTrackingLoader]
    ) -> None:
        assert options.policy is not None
        loader = next(iter(loaders), None)
        model = loop.model
        self._policy, self._per_pass = fit_policy_to_loader(options.policy, loader, loop.comm.size)
        super().__init__(loop, options, loaders)
        self._lr_scaling = options.lr_scaling
        self._reference_batch = self._policy.batch_global
        """The initial batch size of the run's first job, for which the script's `lr` is meant."""
        self._n_replicas = model.replicas.n_replicas if model.replicas else 1
        length = None if loader is None else loader.length
        epoch_samples = length * self._per_pass if length else UNBOUNDED_SAMPLES
        self._clock = TrainingClock(epoch_samples, UNBOUNDED_SAMPLES, None)
        self._controller = self._build_controller(self._policy)
        self._schedules = ScheduleFollower(loop.objects)
        self._peak_lr = 0.0
        self._losses: list[Any] = []
        self._last_passes = 0
        self._log_decision: Callable[[int, Decision, bool], None] | None = None
        self.accumulator = GradientAccumulator(model, loop.no_sync)
        self._cleanup.callback(self.accumulator.close)
        if loaders:
            self.accumulator.weigh_batch = partial(_weigh_batch, loaders)

    @property
    def lr_factor(self) -> float:  # type: ignore[override] # a constant in the base class
        """The factor by which hpctrain has multiplied the learning rate of the last update."""
        return self.accumulator.last_lr_factor

    def start(self, log_decision: Callable[[int, Decision, bool], None]) -> None:
        self._log_decision = log_decision
        if (restored := self._controller.decision) is None:
            self._decide()
        else:
            # The resume has removed the log's lines from this step on, so log the decision again.
            reason = f"resumes with {self._round_to_passes(restored).batch_global}"
            self._log(replace(restored, reason=reason), announce=False)
        self._begin_update()

    def update_due(self) -> bool:
        """Count a backward pass, and return True if the optimizer must step now. Collective."""
        epoch = self._loaders[0].num_passes if self._loaders else 0
        self._schedules.catch_up(epoch, after_update=not self.accumulator.passes_done)
        self._peak_lr = max(self._peak_lr, self._script_lr) if self._policy.follows_schedule else 0
        if not self.accumulator.count_pass():
            return False
        self._last_passes = self.accumulator.divisor
        self._clock.step += 1
        self._clock.samples += self._samples_of_update()
        if self._losses:
            losses = self._losses
            self._losses = []
            self._totals.loss += float(sum(losses))
            self._totals.samples += len(losses)
        self._end_update()
        return True

    def record_loss(self, loss: Any) -> None:
        if "times" in self._policy.needs:
            self._losses.append(loss.detach() if isinstance(loss, Tensor) else loss)

    def on_batch_boundary(self, *, is_last: bool) -> None:
        self.accumulator.check_gradients_cleared()
        if is_last:
            self.accumulator.end_with_next_pass()

    def note_weighted_loss(self) -> None:
        self.accumulator.divides_gradients = False

    def collect_metrics(self) -> dict[str, Any]:
        passes = self._last_passes or self.accumulator.divisor
        return super().collect_metrics() | {
            "batch_global": passes * self._per_pass,
            "passes": passes,
        }

    def state(self) -> State:
        state = State.nested(
            {"policy": self._controller.state(), "schedules": self._schedules.state()}
        )
        state.counters |= {"samples": self._clock.samples, "peak_lr": self._peak_lr}
        state.counters["reference_batch"] = self._reference_batch
        measured = super().state()
        return State(state.tensors | measured.tensors, state.counters | measured.counters)

    def load_state(self, state: State) -> None:
        super().load_state(state)
        counters = state.counters
        self._clock.step = self._updates
        # The key is missing if the earlier job ran without a batch size policy.
        if "reference_batch" in counters:
            self._reference_batch = int(counters["reference_batch"] or 0)
            self._controller = self._build_controller(self._policy)
            self._controller.load_state(state.below("policy"))
            self._schedules.load_state(state.below("schedules"))
            self._clock.samples = int(counters["samples"] or 0)
            self._peak_lr = float(counters["peak_lr"] or 0.0)

    @property
    def _script_lr(self) -> float:
        """The first nonzero learning rate among the optimizer's parameter groups."""
        rates = (float(group["lr"]) for group in self._loop.model.optimizer.param_groups)
        return next((rate for rate in rates if rate != 0), 0.0)

    def _build_controller(self, policy: BatchTable) -> BatchController:
        reference = max(self._reference_batch // self._n_replicas, 1)
        kind = self._lr_scaling
        self._lr = LrConfig(
            kind=kind, base=1.0, reference_batch=None if kind == "none" else reference
        )
        return BatchController(
            policy,
            self._lr,
            build_policy(policy),
            ranks=self._loop.comm.size,
            replicas=self._n_replicas,
            measurement=self._monitor,
            lr_decay=lambda: self._script_lr / self._peak_lr if self._peak_lr else 1.0,
        )

    def _samples_of_update(self) -> int:
        return self.accumulator.passes * self._per_pass

    def _gradient_scale(self) -> float:
        return super()._gradient_scale() * self.accumulator.divisor

    def _use_reduced_totals(self, sums: SummedStepStats) -> None:
        super()._use_reduced_totals(sums)
        self._controller.record_loss_and_step_times(self._updates, sums)

    def _begin_update(self) -> None:
        """Ask the policy for the next update's batch size, and prepare its passes. Collective."""
        # After a start or a restore no pass is done, and the present decision still holds.
        if self.accumulator.passes_done == self.accumulator.passes:
            self._decide()
        assert self._controller.decision is not None
        decision = self._round_to_passes(self._controller.decision)
        batch = decision.batch_global
        per_replica = decision.batch_global // self._n_replicas
        # The schedule is constant with a base of 1, so it gives the factor at any position.
        lr_factor = self._lr.lr_at(
            samples_seen=0,
            total_samples=1,
            samples_per_epoch=1,
            batch_global=batch,
            batch_update=per_replica,
            gain=decision.gain,
        )
        self.accumulator.begin_update(batch // self._per_pass, lr_factor)
        super()._begin_update()

    def _decide(self) -> None:
        chosen = self._controller.next_batch_size(self._clock)
        if chosen.warning and self._loop.comm.rank == 0:
            warn_user(f"warning: {chosen.warning}")
        if chosen.should_log:
            batch = self._round_to_passes(chosen.decision).batch_global
            is_new = chosen.batch_size_changed and batch != self._samples_of_update()
            self._log(chosen.decision, announce=is_new)

    def _log(self, decision: Decision, *, announce: bool) -> None:
        assert self._log_decision is not None
        rounded = self._round_to_passes(decision)
        if announce and rounded != decision:
            reason = f"{decision.reason}; whole batches of the loader give {rounded.batch_global}"
            rounded = replace(rounded, reason=reason)
        self._log_decision(self._clock.samples, rounded, announce)

    def _round_to_passes(self, decision: Decision) -> Decision:
        """Return the decision with its batch size rounded to whole passes."""
        largest = getattr(self._policy, "batch_max", UNBOUNDED_SAMPLES) // self._per_pass
        passes = round(decision.batch_global / self._per_pass)
        if isinstance(self._policy, Diversity):  # its batch size is an upper bound
            passes = decision.batch_global // self._per_pass
        passes = min(max(passes, 1), largest)
        return replace(decision, batch_global=passes * self._per_pass)


def _weigh_batch(loaders: list[PositionTrackingLoader]) -> float:
    """Return the current batch's size as a fraction of a full batch.

    Only the last batch of an epoch can be smaller.

    If the loop reads several loaders at once, the first of them counts, as for the batch size.
    """
    loader = next((loader for loader in loaders if loader.is_iterating), loaders[0])
    if not loader.is_exhausted or loader.num_prefetched or not loader.global_batch_size:
        return 1.0
    if not loader.last_batch_samples:
        return 1.0
    return min(loader.last_batch_samples / loader.global_batch_size, 1.0)
