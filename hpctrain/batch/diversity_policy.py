"""Diversity policy: the largest batch size that the measured gradient diversity permits.

    B = (1 + delta) B0 + delta B_S

    B0      the initial batch size
    B_S     Yin's batch size bound: the dataset size n times the gradient diversity Delta_S

If a batch size B needs samples in proportion to 1 + B / B_S to reach a loss, this is the largest
one that needs at most 1 + delta times as many samples as B0, because it solves

    1 + B / B_S = (1 + delta) (1 + B0 / B_S).

The batch size never shrinks. No step time enters the rule, so a run is reproducible. B_S is
estimated without per-sample gradients; see `noise/noise_scale_estimate.py`.

Source: Yin et al. 2018, "Gradient Diversity: a Key Ingredient for Scalable Distributed Learning",
arXiv 1706.05699, bound the batch size by delta B_S + 1. Difference: their reference is a batch of
one sample, and ours is B0. The model of the samples is that of McCandlish et al. 2018, arXiv
1812.06162.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.batch.periodic_policy import PeriodicBatchPolicy
from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs
from hpctrain.batch.scaling_efficiency import format_noise_interval, gradient_noise_log_fields
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import Diversity


def permitted_batch_size(initial_batch: int, noise: NoiseEstimate, delta: float) -> int:
    """Return the largest global batch size that the gradient diversity permits. Pure."""
    if noise.resolved:
        b_s = noise.b_s
    else:
        # A large B_S may stay too uncertain for a point estimate throughout a run, so use the lower
        # confidence bound, which keeps rising.
        b_s = noise.low
    return int((1.0 + delta) * initial_batch + delta * b_s)


class DiversityPolicy(PeriodicBatchPolicy):
    """Grows the global batch size as far as the measured gradient diversity permits.

    Args:
        config: The [batch] configuration section.
    """

    _config: Diversity

    def __init__(self, config: Diversity) -> None:
        super().__init__(config)
        self._initial_batch = config.batch_global
        """B0 of the run's first job. A script's `batch_global` changes with the world size."""

    def choose_batch_size(self, seen: PolicyInputs) -> Decision:
        """Return the permitted batch size, or the current one if that is larger."""
        facts: DecisionFacts = {**gradient_noise_log_fields(seen.noise), "action": "keep"}
        if seen.noise is None:
            return self.keep_batch_size("the gradient diversity is not known yet", facts)

        permitted = permitted_batch_size(self._initial_batch, seen.noise, self._config.delta)
        reason = f"{format_noise_interval(seen.noise)}, which permits {permitted}"
        batch = self._config.within(permitted)
        if batch <= self.batch_size:
            return self.keep_batch_size(reason, facts)

        facts["action"] = "grow"
        return self.change_batch_size(batch, reason, facts)

    def state(self) -> State:
        """Return the current and the initial batch size, for a checkpoint."""
        state = super().state()
        state.counters["initial"] = self._initial_batch
        return state

    def load_state(self, state: State) -> None:
        """Restore the current and the initial batch size from a checkpoint."""
        super().load_state(state)
        self._initial_batch = int(state.counters.get("initial") or self._initial_batch)
