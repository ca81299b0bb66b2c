"""Diversity policy: the largest batch size that the measured gradient diversity permits.

    B = (1 + delta) B0 + delta B_S

    B0      the initial batch size
    B_S     Yin's batch size bound: the dataset size n times the gradient diversity Delta_S

If a batch size B needs samples in proportion to 1 + B / B_S to reach a loss, this is the largest
one that needs at most 1 + delta times as many samples as B0, because it solves

    1 + B / B_S = (1 + delta) (1 + B0 / B_S).

Three limits keep one estimate from deciding a run:

- A decision grows the batch by at most an eighth. While B_S falls fast, even its lower
  confidence bound is often too high, because it rests on earlier steps.
- The batch shrinks to what the upper confidence bound permits, once it exceeds that by half.
- While B_S is below a quarter of B0, the batch stays at B0. A larger one would save under 5 % of
  the steps.

No step time enters the rule, so a run is reproducible. B_S is estimated without per-sample
gradients; see `noise/noise_scale_estimate.py`.

Source: Yin et al. 2018, "Gradient Diversity: a Key Ingredient for Scalable Distributed Learning",
arXiv 1706.05699, bound the batch size by delta B_S + 1. Difference: their reference is a batch of
one sample, and ours is B0. The model of the samples is that of McCandlish et al. 2018, arXiv
1812.06162.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hpctrain.batch.periodic_policy import PeriodicBatchPolicy
from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs
from hpctrain.batch.scaling_efficiency import format_noise_interval, gradient_noise_log_fields
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import Diversity

_MAX_GROWTH = 1.125
_TOLERATED_EXCESS = 1.5
"""The upper bound lags while B_S rises, so a batch that exceeds it a little need not shrink."""
_MIN_USEFUL_DIVERSITY = 0.25
"""The least B_S, relative to the initial batch size, for which the batch grows."""


def permitted_batch_size(initial_batch: int, noise: NoiseEstimate | float, delta: float) -> int:
    """Return (1 + delta) B0 + delta B_S, where `noise` is B_S or an estimate of it. Pure."""
    b_s = _choose_b_s(noise) if isinstance(noise, NoiseEstimate) else noise
    return int((1.0 + delta) * initial_batch + delta * b_s)


def _choose_b_s(noise: NoiseEstimate) -> float:
    # A large B_S may stay too uncertain for a point estimate throughout a run, so use the lower
    # confidence bound, which keeps rising.
    return noise.b_s if noise.resolved else noise.low


@dataclass(frozen=True)
class DiversityRule:
    """The formula with its three limits. Its methods are pure."""

    initial_batch: int
    """B0 of the run's first job. A script's `batch_global` changes with the world size."""
    delta: float

    def permit(self, b_s: float) -> int:
        """Return the largest batch size that this gradient diversity permits."""
        if b_s < _MIN_USEFUL_DIVERSITY * self.initial_batch:
            return self.initial_batch
        return permitted_batch_size(self.initial_batch, b_s, self.delta)

    def approach(self, batch: int, permitted: int, noise: NoiseEstimate) -> int:
        """Return the batch size that follows `batch`, on the way to the permitted one."""
        if noise.resolved:
            at_most = self.permit(noise.high)
            if batch > _TOLERATED_EXCESS * at_most:
                return at_most
        return max(batch, min(permitted, math.ceil(_MAX_GROWTH * batch)))


class DiversityPolicy(PeriodicBatchPolicy):
    """Moves the global batch size toward the largest that the gradient diversity permits.

    Args:
        config: The [batch] configuration section.
    """

    _config: Diversity

    def __init__(self, config: Diversity) -> None:
        super().__init__(config)
        self._rule = DiversityRule(config.batch_global, config.delta)

    def choose_batch_size(self, seen: PolicyInputs) -> Decision:
        """Return a batch size that is closer to the permitted one, or else the current one."""
        facts: DecisionFacts = {**gradient_noise_log_fields(seen.noise), "action": "keep"}
        if seen.noise is None:
            return self.keep_batch_size("the gradient diversity is not known yet", facts)

        permitted = self._rule.permit(_choose_b_s(seen.noise))
        batch = self._config.within(self._rule.approach(self.batch_size, permitted, seen.noise))
        reason = f"{format_noise_interval(seen.noise)}, which permits {permitted}"
        if batch == self.batch_size:
            return self.keep_batch_size(reason, facts)

        facts["action"] = "grow" if batch > self.batch_size else "shrink"
        return self.change_batch_size(batch, reason, facts)

    def state(self) -> State:
        """Return the current and the initial batch size, for a checkpoint."""
        state = super().state()
        state.counters["initial"] = self._rule.initial_batch
        return state

    def load_state(self, state: State) -> None:
        """Restore the current and the initial batch size from a checkpoint."""
        super().load_state(state)
        initial_batch = int(state.counters.get("initial") or self._rule.initial_batch)
        self._rule = DiversityRule(initial_batch, self._config.delta)
