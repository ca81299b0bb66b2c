"""The batch size controller: queries the policy and sets the next step's global batch size.

This is where the batch size changes during a run (`BatchController.next_batch_size`). A policy that
needs no measurements is queried before every step; the others every `batch.check_every` steps and
at the end of each epoch. The policy's inputs are bitwise identical on all ranks, so all ranks
decide alike. The batch size and the learning rate factor hold until the next query. Both are
written to batch_plan.jsonl, from which they can be replayed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import astuple, dataclass, replace
from typing import Any, Protocol
from zlib import crc32

import numpy as np
import torch

from hpctrain.batch import BatchConfig, BatchPolicy, Decision, PolicyInputs, StepTimes
from hpctrain.batch.config import DEFAULT_DELTA
from hpctrain.batch.diversity_policy import permitted_batch_size
from hpctrain.batch.fixed_batch_size import FixedBatchPolicy
from hpctrain.batch.lr_schedule import LrConfig, adascale_lr_factor
from hpctrain.batch.policy import LOSS_HISTORY_LENGTH
from hpctrain.batch.step_time_model import StepTimeEstimator
from hpctrain.clock import TrainingClock
from hpctrain.noise.noise_history import NoiseHistory
from hpctrain.noise.noise_scale_estimate import GroupSums, NoiseEstimate
from hpctrain.params.flat import FlatModel
from hpctrain.state import Placed, State, Stateful
from hpctrain.transport.control_allreduce import SummedStepStats


@dataclass(frozen=True)
class NextBatchSizeDecision:
    """The batch size decision for the next step, and whether to log or announce it."""

    decision: Decision
    should_log: bool = False
    """True if the policy considered or made a change, so the decision goes into the batch plan."""
    batch_size_changed: bool = False
    """True if the batch size differs from the previous step's, so the user is notified."""
    warning: str = ""
    """A warning about this batch size for the user; usually empty."""


class EpochDiversityEstimator(Stateful, Protocol):
    """Estimates the gradient diversity from the steps of an epoch. All methods are local."""

    samples: int

    def add(self, sum_sq: float, samples: int, mean_grad_P: torch.Tensor) -> None:
        """Add a step's sum of squared per-sample gradient norms, and its mean gradient."""

    def b_s(self) -> float:
        """Return the number of samples times their gradient diversity."""

    def reset(self) -> None:
        """Start a new epoch."""


class BatchController:
    """Determines the global batch size of each training step.

    It collects measurements (gradient noise, step times, losses) and passes them to the configured
    batch size policy, the algorithm that chooses the size.

    Args:
        config: The [batch] section.
        lr: The [lr] section.
        policy: The policy that `config` describes.
        ranks: Number of ranks.
        replicas: Number of model replicas.
        measurement: The source of gradient noise estimates.
        flat: The model; only needed by a policy that uses the gradient diversity of an epoch.
        epoch_diversity: The estimator of that diversity, if the policy needs it.
        exact_diversity: Returns B_S over the full training set at the current parameters, for a
            policy that needs it at the end of an epoch. Collective.
        lr_decay: Returns the schedule's factor on the learning rate, if `lr` has no schedule
            because a script has its own.

    Raises:
        ConfigError: the batch size bounds are too small for this many ranks.
    """

    def __init__(
        self,
        config: BatchConfig,
        lr: LrConfig,
        policy: BatchPolicy,
        *,
        ranks: int,
        replicas: int,
        measurement: NoiseHistory,
        flat: FlatModel | None = None,
        epoch_diversity: EpochDiversityEstimator | None = None,
        exact_diversity: Callable[[], float] | None = None,
        lr_decay: Callable[[], float] | None = None,
    ) -> None:
        config.require_ranks(ranks)
        self._config = config
        self._lr = lr
        self._lr_decay = lr_decay
        self._ranks = ranks
        self._replicas = replicas
        self._flat = flat
        self._measurement = measurement
        self._exact_diversity = exact_diversity

        self._policy = policy
        self._config_hash = crc32(f"{config!r} {lr!r} {replicas}".encode())
        """Hash by which a resume detects changed settings. It must be stable across releases."""
        self._decision: Decision | None = None
        self._decision_outdated = False
        """True if the restored decision was made under a different configuration."""
        self._warned_of_bound = False

        # For policies that weigh progress against time, such as goodput.
        self._time_model = StepTimeEstimator()
        self._previous_sums = SummedStepStats()
        self._losses: deque[tuple[int, float]] = deque(maxlen=LOSS_HISTORY_LENGTH)
        self._fixed_times: StepTimes | None = None
        is_fixed = type(policy) is FixedBatchPolicy
        self._constant_decision = Decision(config.batch_global) if is_fixed else None

        # For policies that decide from a whole epoch, such as DiveBatch.
        self._epoch_diversity = epoch_diversity
        self._epochs = 0
        """Number of completed epochs."""
        self._epoch_b_s: float | None = None

    def next_batch_size(self, clock: TrainingClock) -> NextBatchSizeDecision:
        """Return the batch size and learning rate factor for the next step.

        Queries the policy if a decision is due, and otherwise repeats the last one. Collective if
        the policy or the learning rate depends on measurements, else local.
        """
        epochs = clock.samples // clock.samples_per_epoch
        epoch_ended = epochs > self._epochs
        self._epochs = epochs
        if epoch_ended:
            self._compute_epoch_diversity(epochs - 1)

        if self._decision and not self._is_decision_due(clock.step, epoch_ended):
            return NextBatchSizeDecision(self._decision)

        inputs = self._build_policy_inputs(clock)
        # With several replicas, the estimate comes only from all-reduced random projections of the
        # gradients, so it is already identical on all ranks.
        if self._uses_measurements and self._replicas == 1:
            inputs = self._broadcast_noise_estimate(inputs)
        decision = self._policy.decide(inputs)
        adascale_gain = self._adascale_lr_gain(decision.batch_global, inputs.noise)
        decision = replace(decision, gain=decision.gain * adascale_gain)

        previous = self._decision
        self._decision = decision
        self._decision_outdated = False

        resized = previous is not None and previous.batch_global != decision.batch_global
        decision = add_batch_change_reason(decision, previous, inputs.splits)
        return NextBatchSizeDecision(
            decision,
            should_log=bool(decision.reason),
            batch_size_changed=resized,
            warning=self._check_diversity_bound(decision, inputs.noise, clock),
        )

    def accumulate_epoch_diversity(self, sums: GroupSums | None, samples: int) -> None:
        """Add this step's gradient statistics to the epoch's diversity estimate. Local.

        The flat gradient must hold the mean gradient of the step's `samples` samples. A step
        without per-group sums is assumed to be as noisy as the last one that had them; a single
        rank has them every 8th step.
        """
        latest = self._measurement.latest
        if self._epoch_diversity is None or latest is None:
            return
        if not self._needs_epoch_diversity(self._epochs):
            return
        assert self._flat is not None
        mean_grad_P = self._flat.grads_P
        if sums:
            mean_sq = sums.mean_sq
        else:
            mean_sq = float(mean_grad_P.double().square().sum())
        s2, _ = latest.moments()
        # sum_i |g_i|² = B |gbar|² + (B - 1) s2, which needs no per-sample gradient.
        per_sample_sq = samples * mean_sq + (samples - 1) * s2
        self._epoch_diversity.add(per_sample_sq, samples, mean_grad_P)

    def record_loss_and_step_times(self, step: int, sums: SummedStepStats) -> None:
        """Record the loss and step times that were all-reduced after `step` steps. Local."""
        previous = self._previous_sums
        self._previous_sums = sums
        if "times" not in self._config.needs:
            return
        if sums.samples:
            self._losses.append((step, sums.loss / sums.samples))
        planned = self._decision.batch_global if self._decision else None
        self._time_model.record_reduced_totals(previous, sums, self._ranks, planned)

    @property
    def decision(self) -> Decision | None:
        """The decision in force; None before the first one."""
        return self._decision

    def override_step_times(self, times: StepTimes) -> None:
        """Make batch size decisions use these fixed step times, not the measured ones. Local.

        For studies on simulated ranks, whose measured times are meaningless.
        """
        self._fixed_times = times

    def state(self) -> State:
        """Return the state of the batch size adaptation to save in a checkpoint.

        It holds the current batch size, the policy that chose it, and the measurements that the
        policy uses. Call it after `NoiseHistory.finish_pending`. Local.
        """
        parts = {"policy": self._policy.state(), "times": self._time_model.state()}
        if self._epoch_diversity is not None:
            parts["epoch"] = self._epoch_diversity.state()
        state = State.nested(parts)

        losses = torch.tensor(list(self._losses), dtype=torch.float64)
        state.tensors["losses"] = Placed(losses)
        if self._epoch_b_s is not None:
            b_s = torch.tensor([self._epoch_b_s], dtype=torch.float64)
            state.tensors["epoch_b_s"] = Placed(b_s)

        state.counters |= {
            "ranks": self._ranks,
            "epochs": self._epochs,
            "kind": self._config.kind,
            "settings": self._config_hash,
        }
        if self._decision is not None:
            state.counters["batch_global"] = self._decision.batch_global
            state.counters["gain"] = self._decision.gain
        if self._warned_of_bound:
            state.counters["warned_of_bound"] = True
        return state

    def load_state(self, state: State) -> None:
        """Restore the batch size, its policy and their measurements from a checkpoint. Local.

        Step times of another world size, and the state of another kind of policy, are discarded.
        """
        counters = state.counters
        tensors = state.tensors

        policy_state = state.below("policy")
        saved_kind = counters.get("kind", self._config.kind)
        has_policy_state = policy_state != State()
        if has_policy_state and saved_kind == self._config.kind:
            self._policy.load_state(policy_state)
        if counters["ranks"] == self._ranks:
            self._time_model.load_state(state.below("times"))

        epoch_state = state.below("epoch")
        if self._epoch_diversity is not None and epoch_state.tensors:
            self._epoch_diversity.load_state(epoch_state)
        self._epochs = int(counters["epochs"] or 0)
        self._epoch_b_s = None
        if "epoch_b_s" in tensors:
            self._epoch_b_s = float(tensors["epoch_b_s"].tensor)

        self._warned_of_bound = bool(counters.get("warned_of_bound"))
        self._losses.clear()
        for step, loss in tensors["losses"].tensor.tolist():
            self._losses.append((int(step), loss))

        if "batch_global" in counters:  # missing before the first decision
            self._decision = Decision(
                batch_global=int(counters["batch_global"] or 0),
                gain=float(counters["gain"] or 0.0),
            )
        saved_hash = counters.get("settings", self._config_hash)
        self._decision_outdated = saved_hash != self._config_hash

    def _is_decision_due(self, step: int, epoch_ended: bool) -> bool:
        """Return True if the policy must be queried before this step; the same on all ranks."""
        if epoch_ended or self._decision_outdated:
            return True
        if not self._uses_measurements:
            # Without measurements, a policy may change the batch size at any step.
            return self._decision != self._constant_decision
        return step % self._config.check_every == 0

    @property
    def _uses_measurements(self) -> bool:
        """True if the batch size or the learning rate depends on anything that is measured."""
        return bool(self._config.needs) or self._uses_adascale

    @property
    def _uses_adascale(self) -> bool:
        """True if AdaScale's gain must be computed. A replayed plan has recorded it already."""
        return self._lr.kind == "adascale" and not self._config.replays

    @property
    def _needs_gradient_noise(self) -> bool:
        """True if the batch size policy or AdaScale needs an estimate of the gradient noise."""
        return "noise" in self._config.needs or self._uses_adascale

    def _check_diversity_bound(
        self, decision: Decision, noise: NoiseEstimate | None, clock: TrainingClock
    ) -> str:
        """Return a warning if the goodput policy exceeds the gradient diversity's bound.

        The warning is returned once per run; otherwise the result is "".
        """
        if self._config.kind != "goodput" or self._warned_of_bound or noise is None:
            return ""
        # In a run of a fixed number of steps or node-hours, a larger batch also gets more samples.
        if clock.total_steps is not None or clock.budget_used is not None:
            return ""
        permitted = permitted_batch_size(self._config.batch_global, noise, DEFAULT_DELTA)
        if decision.batch_global <= permitted:
            return ""
        self._warned_of_bound = True
        return (
            f"the goodput policy chose a batch size of {decision.batch_global}, above the "
            f"{permitted} that the gradient diversity permits. It trades samples for time, and "
            "this run has a fixed number of samples, so expect a higher final loss. To keep the "
            'quality, use batch.kind = "diversity", or hpctrain.batch.Diversity in a script'
        )

    def _current_lr_decay(self, clock: TrainingClock) -> float:
        """Return the schedule's factor on the learning rate, or 1 if the policy ignores it."""
        if not self._config.follows_schedule:
            return 1.0
        if self._lr_decay:  # a script has its own scheduler
            return self._lr_decay()
        return self._lr.decay_at(clock.samples, clock.total_samples, clock.samples_per_epoch)

    def _build_policy_inputs(self, clock: TrainingClock) -> PolicyInputs:
        """Collect the training progress and measurements from which the batch size is chosen."""
        lr_decay = self._current_lr_decay(clock)
        noise = None
        if self._needs_gradient_noise:
            noise = self._measurement.estimate_noise_scale()
        return PolicyInputs(
            step=clock.step,
            samples=clock.samples,
            epoch=clock.epoch,
            samples_per_epoch=clock.samples_per_epoch,
            ranks=self._ranks,
            noise=noise,
            latest=self._measurement.latest,
            times=self._fixed_times or self._time_model.step_times,
            epoch_diversity=self._epoch_b_s,
            losses=tuple(self._losses),
            splits=self._measurement.form == "pieces",  # the estimator of a single rank
            lr_decay=lr_decay,
        )

    def _broadcast_noise_estimate(self, inputs: PolicyInputs) -> PolicyInputs:
        """Broadcast rank 0's gradient noise estimate, so all ranks choose the same batch size.

        Collective.

        Each rank computes the mean gradient's norm itself, and its last digits depend on the number
        of threads.
        """
        # All ranks measure the same steps, so they skip the same broadcasts.
        noise = inputs.noise
        if noise is not None:
            noise = NoiseEstimate(*self._broadcast_scalars(*astuple(noise)))
        latest = inputs.latest
        if latest is not None:
            latest = GroupSums(*self._broadcast_scalars(*astuple(latest)))
        return replace(inputs, noise=noise, latest=latest)

    def _broadcast_scalars(self, *values: Any) -> list[Any]:
        """Return rank 0's values in place of this rank's, keeping their types. Collective."""
        numbers = np.array(values, np.float64)
        self._measurement.comm.broadcast(numbers, 0)
        return [type(old)(new) for old, new in zip(values, numbers.tolist(), strict=True)]

    def _adascale_lr_gain(self, batch_global: int, noise: NoiseEstimate | None) -> float:
        """Return the factor by which AdaScale corrects the learning rate for this batch size.

        It is 1 if [lr] does not use AdaScale, or if an earlier run's recorded factors are being
        repeated.
        """
        if not self._uses_adascale:
            return 1.0
        assert self._lr.reference_batch is not None
        # In doubt, assume little noise: a batch above the reference then gets the lower rate.
        if noise is None:
            b_s = 1.0
        elif noise.resolved:
            b_s = noise.b_s
        else:
            b_s = noise.low
        noise_scale = max(b_s - 1.0, 0.0)
        batch_replica = batch_global / self._replicas
        return adascale_lr_factor(batch_replica, self._lr.reference_batch, noise_scale)

    def _needs_epoch_diversity(self, epoch: int) -> bool:
        """Return True if the batch size policy needs the gradient diversity of this epoch."""
        batch = self._decision.batch_global if self._decision else self._config.batch_global
        return self._config.measures(epoch, batch)

    def _compute_epoch_diversity(self, epoch: int) -> None:
        """Compute a finished epoch's gradient diversity, if the batch size depends on it.

        Collective.
        """
        self._epoch_b_s = None
        if not self._needs_epoch_diversity(epoch):
            return
        if self._epoch_diversity is not None:
            if self._epoch_diversity.samples:
                (self._epoch_b_s,) = self._broadcast_scalars(self._epoch_diversity.b_s())
            self._epoch_diversity.reset()
        else:
            # The "oracle" estimator makes a pass of its own over the training set.
            assert self._exact_diversity is not None
            (self._epoch_b_s,) = self._broadcast_scalars(self._exact_diversity())


def add_batch_change_reason(
    decision: Decision, previous: Decision | None, splits: bool
) -> Decision:
    """Fill in the explanation of a decision that changes the batch size or the learning rate.

    Local, pure.

    Only decisions with a reason are written to the log of decisions, batch_plan.jsonl.

    Args:
        decision: The policy's decision.
        previous: The decision in force before it; None at the start of the run.
        splits: `PolicyInputs.splits`, which the plan's first line records for a replay to match.
    """
    changes = ""
    facts = decision.facts
    if previous is None:
        changes = f"{decision.batch_global} to start with"
        facts = facts | {"splits": splits}
    elif decision.batch_global != previous.batch_global:
        changes = f"{previous.batch_global} -> {decision.batch_global}"
    elif decision.gain != previous.gain:
        changes = f"learning rate x {decision.gain:.3g}"
    return replace(decision, reason=decision.reason or changes, facts=facts)
