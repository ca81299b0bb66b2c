"""SimiGrad: adapt the batch size to hold the cosine between two half-batch gradients.

    cosine = mu2 / (mu2 + 2 s2 / B)         between the mean gradients of two halves of B samples
    at each check: B <- ceil(grow * B) if it is below `target`, else floor(shrink * B),
    within the bounds

The batch size settles around B = 2 target / (1 - target) * B_simple, with B_simple = s2/mu2; that
is 6 B_simple for a target of 0.75. If the mean gradient is not resolved, mu2 may be negative, which
is below any target. SimiGrad scales the learning rate with the square root of the batch size: [lr]
kind = "sqrt".

Source: Qin, Rajbhandari, Ruwase, Yan, Yang, He 2021, "SimiGrad", NeurIPS (the rule, 1.1 and 0.9).
Differences: the cosine comes from running averages of s2 and mu2 instead of two halves of one step;
the batch size changes at each check, not at every step; rounding is away from the current size, so
that small batches change too.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from hpctrain.batch.periodic_policy import PeriodicBatchPolicy
from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs
from hpctrain.batch.scaling_efficiency import gradient_noise_log_fields

if TYPE_CHECKING:
    from hpctrain.batch.config import Cosine


class GradientCosineBatchPolicy(PeriodicBatchPolicy):
    """Adapts the batch size so that the gradients of a batch's two halves stay similar (SimiGrad).

    Their cosine similarity is held at a target value.

    Args:
        config: The [batch] configuration section.
    """

    _config: Cosine

    def choose_batch_size(self, seen: PolicyInputs) -> Decision:
        """Grow the batch if two half-batch gradients are too dissimilar, else shrink it.

        Their cosine similarity is compared with the configured target.
        """
        noise = seen.noise
        config = self._config
        facts: DecisionFacts = {**gradient_noise_log_fields(noise), "action": "keep"}
        if noise is None:
            return self.keep_batch_size("the gradient noise is not known yet", facts)
        # The expected squared norm of the mean gradient of half a batch.
        half_sq = noise.mu2 + 2.0 * noise.s2 / self.batch_size
        cosine = noise.mu2 / half_sq if half_sq > 0.0 else -1.0
        facts["cosine"] = cosine
        below = cosine < config.target
        factor = config.grow if below else config.shrink
        exact = round(factor * self.batch_size, 6)  # 1.1 * 100 is 110, not a little more
        batch = config.within(math.ceil(exact) if below else math.floor(exact))
        reason = f"cosine {cosine:.2f}, target {config.target:.2f}"
        if batch == self.batch_size:
            return self.keep_batch_size(f"{reason}, at its bound", facts)
        facts["action"] = "grow" if below else "shrink"
        return self.change_batch_size(batch, reason, facts)
