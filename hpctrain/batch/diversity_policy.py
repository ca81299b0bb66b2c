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
from typing import TYPE_CHECKING

from hpctrain.batch.periodic_policy import PeriodicBatchPolicy
from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs
from hpctrain.batch.scaling_efficiency import format_noise_interval, gradient_noise_log_fields
from hpctrain.compat.kept_settings import read_kept_settings
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import Diversity

_MAX_GROWTH = 1.125
_TOLERATED_EXCESS = 1.5
"""The upper bound lags while B_S rises, so a batch that exceeds it a little need not shrink."""
_MIN_USEFUL_DIVERSITY = 0.25
"""The least B_S, relative to the initial batch size, for which the batch grows."""


def permitted_batch_size(initial_batch: int, noise: NoiseEstimate, delta: float) -> int:
    """Return the largest global batch size that the gradient diversity permits. Pure."""
    return int((1.0 + delta) * initial_batch + delta * _choose_estimate(noise))


def _choose_estimate(noise: NoiseEstimate) -> float:
    # A large B_S may stay too uncertain for a point estimate throughout a run, so use the lower
    # confidence bound, which keeps rising.
    return noise.b_s if noise.resolved else noise.low


class DiversityPolicy(PeriodicBatchPolicy):
    """Moves the global batch size toward the largest that the gradient diversity permits.

    Args:
        config: The [batch] configuration section.
    """

    _config: Diversity

    def __init__(self, config: Diversity) -> None:
        super().__init__(config)
        self._initial_batch = config.batch_global
        """B0 of the run's first job. A script's `batch_global` changes with the world size."""
        self._limits_growth = True

    def choose_batch_size(self, seen: PolicyInputs) -> Decision:
        """Return a batch size that is closer to the permitted one, or else the current one."""
        facts: DecisionFacts = {**gradient_noise_log_fields(seen.noise), "action": "keep"}
        if seen.noise is None:
            return self.keep_batch_size("the gradient diversity is not known yet", facts)

        permitted = self._permit(_choose_estimate(seen.noise))
        reason = f"{format_noise_interval(seen.noise)}, which permits {permitted}"
        batch = max(permitted, self.batch_size)
        if self._limits_growth:
            batch = min(batch, math.ceil(_MAX_GROWTH * self.batch_size))
            most = self._permit(seen.noise.high) if seen.noise.resolved else batch
            if self.batch_size > _TOLERATED_EXCESS * most:
                batch = most
        batch = self._config.within(batch)
        if batch == self.batch_size:
            return self.keep_batch_size(reason, facts)

        facts["action"] = "grow" if batch > self.batch_size else "shrink"
        return self.change_batch_size(batch, reason, facts)

    def _permit(self, b_s: float) -> int:
        """Return the largest batch size that this gradient diversity permits."""
        initial = self._initial_batch
        if self._limits_growth and b_s < _MIN_USEFUL_DIVERSITY * initial:
            return initial
        return int((1.0 + self._config.delta) * initial + self._config.delta * b_s)

    def state(self) -> State:
        """Return the current and the initial batch size, for a checkpoint."""
        state = super().state()
        state.counters["initial"] = self._initial_batch
        state.counters["limits_growth"] = self._limits_growth
        return state

    def load_state(self, state: State) -> None:
        """Restore the current and the initial batch size from a checkpoint."""
        super().load_state(state)
        self._initial_batch = int(state.counters.get("initial") or self._initial_batch)
        self._limits_growth = read_kept_settings(state.counters).limits_batch_growth
