"""The diversity policy's rule up to 0.9.0, which runs of those releases keep at every resume."""

from __future__ import annotations

from hpctrain.batch.diversity_policy import DiversityRule, permitted_batch_size
from hpctrain.noise.noise_scale_estimate import NoiseEstimate


class UnlimitedGrowthRule(DiversityRule):
    """Follows every estimate upward at once, and never shrinks the batch."""

    limits_growth = False

    def permit(self, b_s: float) -> int:
        """Return the formula's batch size, however small the diversity is."""
        return permitted_batch_size(self.initial_batch, b_s, self.delta)

    def approach(self, batch: int, permitted: int, noise: NoiseEstimate) -> int:
        """Return the permitted batch size, or the current one if that is larger."""
        return max(permitted, batch)
