"""The warm-up of top-k's density.

The density is 1/4, 1/16, 1/64, ... in stages of equal length while that is above the target, and
then the target. A stage that would not send less than a dense all-reduce runs dense.

Source: Lin et al. 2018, "Deep Gradient Compression" (arXiv 1712.01887), section 3.3. There a stage
is an epoch, and no stage is dense.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from hpctrain.exchange.config_constraints import WARMUP_STAGE_RATIO


@dataclass(frozen=True)
class DensityWarmup:
    """A warm-up that lowers, in stages, the fraction of gradient elements that top-k sends.

    That fraction is called the density. It is stateless.

    Args:
        target: The density after warm-up. With a warm-up it must be below that of the first stage,
            which the configuration checks.
        steps: Length of the warm-up in steps; 0 for none.
        volume: Returns the sparse collective's bytes at a density d relative to a dense
            all-reduce: P d for gather over P ranks, 3/2 d for exclusive, 2 d for owner (with
            8-byte pairs against float32).
    """

    target: float
    steps: int
    volume: Callable[[float], float]

    @property
    def stage_densities(self) -> list[float]:
        """The fraction of gradient elements that top-k sends in each warm-up stage, in order.

        It is 1 for a stage that uses a dense all-reduce.
        """
        densities = []
        density = WARMUP_STAGE_RATIO
        while self.steps and density > self.target:
            sends_less_than_dense = self.volume(density) < 1.0
            densities.append(density if sends_less_than_dense else 1.0)
            density *= WARMUP_STAGE_RATIO
        return densities

    def density_at_step(self, step: int) -> float:
        """Return the fraction of gradient elements that top-k sends at a step, counted from 0."""
        if step >= self.steps:
            return self.target
        return self.stage_densities[step * len(self.stage_densities) // self.steps]
