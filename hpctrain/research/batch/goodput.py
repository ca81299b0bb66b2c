"""Goodput policy: choose the batch size with the most training progress per second.

It uses the measured gradient noise and step times. At each check, with B the current batch size and
B_S = 1 + noise_scale_factor * (b_s - 1):

    B*        = sqrt(B_half * (B_S - 1)),  B_half = fixed_s / per_sample_s
    candidate = the size batch_global * 2^k with the largest goodput within [B/2, 4 B], batch_min,
                batch_max and, when growing, delta * B_S + 1 with delta = 1 / efficiency_floor - 1
    change    if goodput(candidate) / goodput(B) - 1 > min_gain even at the unfavorable end of the
                confidence interval of B_S: the low end for a larger batch, the high end for a
                smaller one. If a larger candidate fails, the next smaller one is tried
    shrink    to the next smaller size, whatever the gain, if even the high end gives B an
                efficiency below `efficiency_floor`

    retreat   to the previous size if the noise or the loss shows that an increase did harm; it is
                not retried before four times as many samples (hpctrain/research/batch/retreat.py)
    test      if the loss plateaus after an increase: halve the batch for some steps, and keep it
                halved if the loss falls (hpctrain/research/batch/plateau.py)

The point estimate thus picks the target, and the confidence interval decides whether to move. An
unresolved estimate only gives a lower bound on B_S. The batch may grow as far as that bound
justifies, and never shrinks because of it.

Step times of a single batch size underestimate B_half (hpctrain/batch/step_time_model.py). So, once
per world size, if the batch size would stay and no other size has been timed, the policy doubles it
as a trial. The first check that has the trial's times decides as if the batch size had not changed.

A check is due `check_every` steps after the last one, and `cool_down_steps` after a change. One
also runs as soon as the noise is first resolved and the step times are known.

Source: Qiao et al. 2021, "Pollux", OSDI: the objective, and a threshold of 5 %. Differences: the
step time is linear, so the best batch size has a closed form
(hpctrain/batch/scaling_efficiency.py); decisions are made within an epoch and go both ways; the
confidence interval and a floor on efficiency (Yin et al. 2018, arXiv 1706.05699: B <= delta B_S +
1) bound them; batch sizes are the initial one times powers of two. `noise_scale_factor` corrects a
noise scale that differs from the critical batch size (Merrill et al. 2025, arXiv 2505.23971).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.batch import scaling_efficiency as scaling
from hpctrain.batch.periodic_policy import PeriodicBatchPolicy
from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs, StepTimes
from hpctrain.batch.step_time_model import MIN_TIMED_STEPS
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.research.batch.batch_growth_guard import BatchGrowthGuard
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import Goodput

_MAX_TRIAL_REPORTS = MIN_TIMED_STEPS + 2
"""Number of all-reduced step reports after which a trial's step times are known. With [[sync]]
rules a report covers 16 steps, so one may predate the trial and one may straddle its start.
"""
_MAX_TRIAL_STEPS = 128
"""Number of steps after which a trial ends without those reports, as in a loop that logs no loss.
"""

# These checkpoint keys must not change, so that earlier checkpoints still load.
_TRIAL_WORLD_SIZE_KEY = "tried"
_PRE_TRIAL_BATCH_KEY = "base"


class GoodputBatchSizePolicy(PeriodicBatchPolicy):
    """Chooses the batch size with the most training progress per second (goodput, as in Pollux).

    It estimates the goodput from the measured gradient noise and step times.

    Args:
        config: The [batch] configuration section.
    """

    _config: Goodput

    def __init__(self, config: Goodput) -> None:
        super().__init__(config)
        self._sizes = scaling.candidate_batch_sizes(config)
        self.noise_resolved = False
        """True once the policy has seen a resolved gradient noise estimate."""
        self.trial_world_size = 0
        """World size at which the last timing trial ran; 0 if there has been none."""
        self.pre_trial_batch: int | None = None
        """Batch size before the running timing trial; None if no trial is running."""
        self.guard = BatchGrowthGuard()

    def is_batch_size_check_due(self, seen: PolicyInputs) -> bool:
        """Return True if the batch size should be reconsidered at this step.

        That is every `check_every` steps, and as soon as the gradient noise estimate first becomes
        reliable.
        """
        return (seen.resolved and not self.noise_resolved) or super().is_batch_size_check_due(seen)

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the next step's global batch size.

        Also remembers whether the gradient noise estimate has become reliable, which triggers one
        extra check.
        """
        decision = super().decide(seen)
        self.noise_resolved = self.noise_resolved or seen.resolved
        return decision

    def choose_batch_size(self, seen: PolicyInputs) -> Decision:
        """Choose the batch size with the most training progress per second (goodput).

        If an earlier increase seems to have harmed training, the batch size that `BatchGrowthGuard`
        imposes is used instead.
        """
        noise = seen.noise
        times = seen.times
        facts: DecisionFacts = {**scaling.gradient_noise_log_fields(noise), "action": "keep"}
        if noise is None:
            return self.keep_batch_size("the gradient noise is not known yet", facts)
        if times is None:
            return self.keep_batch_size("the times of a step are not known yet", facts)
        low, point, high = self._calibrated_noise_interval(noise)
        steps_since_change = seen.step - (self.last_change_step or 0)
        guard = self.guard
        interval = scaling.format_noise_interval(noise)
        override = guard.propose_batch_size_override(
            self.batch_size, seen, steps_since_change, high, interval, self._sizes
        )
        if override is not None:
            facts["action"] = override.action
            if override.batch == self.batch_size:
                return self.keep_batch_size(override.reason, facts)
            self.pre_trial_batch = None
            return self.change_batch_size(override.batch, override.reason, facts)
        if self.last_change_step is not None and steps_since_change < self._config.cool_down_steps:
            return self.keep_batch_size("the last change is too recent", facts)
        # `seen.losses` has one entry per all-reduce of the step statistics, so this counts the
        # all-reduces since the last change of the batch size.
        reports = sum(step > (self.last_change_step or 0) for step, _ in seen.losses)
        awaits_times = reports < _MAX_TRIAL_REPORTS and steps_since_change < _MAX_TRIAL_STEPS
        if self.pre_trial_batch and times.from_one_size and awaits_times:
            return self.keep_batch_size("the trial is still running", facts)
        # After a timing trial, decide as if the batch size had never been doubled.
        base = self.pre_trial_batch or self.batch_size
        self.pre_trial_batch = None
        sizes = [b for b in self._sizes if guard.rollback.is_batch_size_allowed(b, seen.samples)]
        floor = self._config.efficiency_floor
        target, gain, reason = scaling.select_batch_size(
            base, (low, point, high), times, sizes, floor=floor, min_gain=self._config.min_gain
        )
        needs_second_size = times.from_one_size and self.trial_world_size != seen.ranks
        can_double = 2 * base in sizes and 2 * base <= scaling.max_efficient_batch_size(low, floor)
        trial = target == base and needs_second_size and can_double
        if trial:
            self.trial_world_size = seen.ranks
            self.pre_trial_batch = base
            target = 2 * base
            reason = f"a trial to measure the cost per sample; {reason}"
        facts |= scaling.step_time_log_fields(point, times)
        facts |= {"cap": self._limiting_batch_size_bound(base, point, times), "gain": gain}
        reason = f"{reason} ({interval}, a step's overhead equals {times.b_half:.0f} samples)"
        if target == self.batch_size:
            return self.keep_batch_size(reason, facts)
        if trial:
            facts["action"] = "trial"
        elif target > self.batch_size:
            facts["action"] = "grow"
        else:
            facts["action"] = "shrink"
        guard.rollback.record_batch_size_change(self.batch_size, target, low, seen.samples)
        return self.change_batch_size(target, reason, facts)

    def state(self) -> State:
        """Return the current batch size and the history of its changes, for the checkpoint.

        This includes a running trial that times a doubled batch, and the increases that may still
        be rolled back.
        """
        state = super().state()
        state.counters["resolved"] = self.noise_resolved
        state.counters |= {
            _TRIAL_WORLD_SIZE_KEY: self.trial_world_size,
            _PRE_TRIAL_BATCH_KEY: self.pre_trial_batch,
        }
        state.counters |= State.nested({"guard": self.guard.state()}).counters
        if self._config.metric != "euclidean":
            state.counters["metric"] = self._config.metric
        return state

    def load_state(self, state: State) -> None:
        """Restore the batch size and the history of its changes from a checkpoint.

        The batch size is rounded down to one that the current configuration allows. Values of B_S
        in another metric are forgotten, so that they cannot cause a rollback.
        """
        super().load_state(state)
        not_larger = [size for size in self._sizes if size <= self.batch_size]
        self.batch_size = max(not_larger, default=self._sizes[0])
        self.noise_resolved = bool(state.counters.get("resolved"))
        self.trial_world_size = int(state.counters.get(_TRIAL_WORLD_SIZE_KEY) or 0)
        self.guard.load_state(state.below("guard"))
        growths = self.guard.rollback.growths
        if state.counters.get("metric", "euclidean") != self._config.metric:
            growths = [(before, 0.0) for before, _ in growths]
            self.noise_resolved = False
        self.guard.rollback.growths = [
            (before, low) for before, low in growths if before in self._sizes
        ]
        base = int(state.counters.get(_PRE_TRIAL_BATCH_KEY) or 0)
        self.pre_trial_batch = base if base in self._sizes else None

    def _calibrated_noise_interval(self, noise: NoiseEstimate) -> tuple[float, float, float]:
        """Return the (low, point, high) estimates of B_S, the gradient noise scale plus 1.

        The noise scale is multiplied by the configured calibration factor, `noise_scale_factor`.
        """
        point = noise.b_s if noise.resolved else noise.low
        factor = self._config.noise_scale_factor
        estimates = (noise.low, point, noise.high)
        low, point, high = (
            scaling.calibrate_gradient_noise_scale(b_s, factor) for b_s in estimates
        )
        return low, point, high

    def _limiting_batch_size_bound(self, size: int, b_s: float, times: StepTimes) -> str | None:
        """Return the name of the bound that keeps the batch size from its optimum, or None."""
        largest_efficient = scaling.max_efficient_batch_size(b_s, self._config.efficiency_floor)
        # One decision can at most quadruple or halve the size. The names go into the batch plan.
        above = {
            "efficiency_floor": largest_efficient,
            "batch_max": self._config.batch_max,
            "4 times": 4 * size,
        }
        below = {"batch_min": self._config.smallest, "half": size / 2}
        return scaling.find_violated_batch_bound(
            scaling.optimal_batch_size(b_s, times), above, below
        )
