"""The top-k density over a run: an exponential warm-up, and tuning for descent per cost.

    warm-up:  1/4, 1/16, 1/64, ... in stages of equal length while above the target, then the
              target; a stage that would not send less than a dense all-reduce runs dense
    tuning:   a bucket's k is argmax descent(k) / cost(k), between a minimum and a maximum density

Source: Lin et al. 2018, "Deep Gradient Compression" (arXiv 1712.01887), section 3.3, for the
warm-up (there a stage is an epoch, and no stage is dense); Khirirat et al. 2021 (arXiv 2003.06377)
for the tuning. Nothing here communicates: each rank tunes on its own gradient and may propose
another k.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from hpctrain.exchange.config_constraints import WARMUP_STAGE_RATIO
from hpctrain.exchange.topk.density_cost_model import Compressor, MessageCostModel, best_topk_count


@dataclass(frozen=True)
class DensityTuner:
    """Proposes how many elements of a gradient bucket top-k should send. It is stateless.

    It weighs the loss decrease that this rank's gradient promises against the cost of sending.

    Args:
        cost: The cost model, from `Tuned.build_cost_model`.
        lowest: Minimum density.
        highest: Maximum density.
        compressor: The compression scheme of the sent values.
        index_bits: Bits per index on the wire; ceil(log2 n) by default.
        value_bits: Bits per value on the wire.
    """

    cost: MessageCostModel
    lowest: float
    highest: float
    compressor: Compressor = "top"
    index_bits: int | None = None
    value_bits: int = 32

    def propose_topk_count(self, sample_magnitudes: NDArray[Any], n: int) -> int:
        """Return the number of gradient elements to send for the best loss decrease per cost.

        It lies between the minimum and the maximum density times n, both rounded up.

        Args:
            sample_magnitudes: All n magnitudes, or an evenly spaced sample of them.
            n: Number of elements in the bucket.
        """
        low = math.ceil(self.lowest * n)
        high = math.ceil(self.highest * n)
        return best_topk_count(
            sample_magnitudes,
            n,
            self.compressor,
            self.cost,
            lowest=low,
            highest=high,
            index_bits=self.index_bits,
            value_bits=self.value_bits,
        )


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
