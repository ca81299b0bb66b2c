"""Norm test: grow the batch until the gradient noise is below a fraction of the gradient norm.

    test:      s2 / B <= eta² |g_B|²          if it passes, the batch size stays
    otherwise: B <- ceil(s2 / (eta² |g_B|²)), within the bounds

variant = "average": s2 and mu2 are running averages, and |g_B|² = max(mu2, 0) + s2 / B, the
expected squared norm of a mean of B gradients. The batch size settles at B = (1 - eta²) / eta² *
B_simple, with B_simple = s2/mu2. One check multiplies it by at most 1 / eta².

variant = "ddp": both come from the last measured step alone, s2 from the gradients of the groups
(ranks or micro-batches) and |g_B|² from their mean.

As published, the batch size never shrinks. With may_shrink = true the formula is applied at every
check, also if the test passes.

Source: Byrd, Chin, Nocedal, Wu 2012, "Sample size selection in optimization methods for machine
learning", Math. Program. 134, equations 3.3 and 3.12 (the test, and the next size); Lau, Li, Xu,
Liu, Kolar 2024, arXiv 2412.21124 (DDP-Norm: the variance between workers' gradients). Differences:
s2 divides by groups - 1, which is unbiased; "average" needs no per-sample gradients; the batch size
is capped.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from hpctrain.batch.periodic_policy import PeriodicBatchPolicy
from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs
from hpctrain.batch.scaling_efficiency import gradient_noise_log_fields

if TYPE_CHECKING:
    from hpctrain.batch.config import NormTest


class NormTestBatchSizePolicy(PeriodicBatchPolicy):
    """Batch size policy that keeps the gradient noise below a fraction of the gradient norm.

    Args:
        config: The [batch] configuration section.
    """

    _config: NormTest

    def choose_batch_size(self, seen: PolicyInputs) -> Decision:
        """Return the batch size at which the gradient noise is small enough.

        This is the norm test: the noise in a step's gradient must be at most `eta` times that
        gradient's norm.
        """
        facts: DecisionFacts = {**gradient_noise_log_fields(seen.noise), "action": "keep"}
        measured = self._grad_variance_and_norm(seen)
        if measured is None:
            return self.keep_batch_size("the gradient noise has not been measured yet", facts)
        s2, mean_sq = measured
        allowed = self._config.eta**2 * mean_sq
        facts |= {"step_s2": s2, "mean_sq": mean_sq}
        passed = s2 / self.batch_size <= allowed
        reason = f"noise {s2 / self.batch_size:.3g}, allowed {allowed:.3g}"
        if passed and not self._config.may_shrink:
            return self.keep_batch_size(f"test passed, {reason}", facts)
        target = s2 / allowed if allowed > 0.0 else math.inf
        batch = self._config.within(math.ceil(target) if math.isfinite(target) else math.inf)
        if batch == self.batch_size:
            outcome = "test passed" if passed else "at its bound"
            return self.keep_batch_size(f"{outcome}, {reason}", facts)
        facts["action"] = "grow" if batch > self.batch_size else "shrink"
        return self.change_batch_size(batch, reason, facts)

    def _grad_variance_and_norm(self, seen: PolicyInputs) -> tuple[float, float] | None:
        """Return the per-sample gradient variance and the batch gradient's squared norm.

        The pair (s2, |g_B|²) comes from running averages or from the last step, as `variant`
        selects. It is None before the first measurement.
        """
        noise = seen.noise
        latest = seen.latest
        if self._config.variant == "average":
            if noise is None:
                return None
            return noise.s2, max(noise.mu2, 0.0) + noise.s2 / self.batch_size
        if latest is None or latest.groups < 2:
            return None
        s2, _ = latest.moments()
        return max(s2, 0.0), latest.mean_sq
