"""The density over a run: an exponential warm-up, and tuning by descent per cost.

    warm-up:  1/4, 1/16, 1/64, ... in equally long stages while above the target; then the target;
              a stage that would not send less than the dense exchange runs dense
    tuned:    T of a bucket = argmax descent(T) / cost(T), between two densities

Source: Lin et al. 2018, "Deep Gradient Compression" (arXiv 1712.01887), section 3.3 (warm-up; there
a stage is an epoch and no stage is dense); Khirirat et al. 2021 (arXiv 2003.06377) for the tuning.
Local: nothing here communicates; ranks tune on their own gradients and may differ in T.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from hpctrain.exchange.config import FIRST_STAGE
from hpctrain.exchange.topk.density_cost import (
    Compressor,
    Cost,
    best_count,
)


@dataclass(frozen=True)
class TunedDensity:
    """Proposes this rank's count for a bucket. Local, pure.

    Args:
        cost: From `Tuned.cost_of`.
        lowest: Least density.
        highest: Largest density.
        compressor: What is sent.
        index_bits: Bits of an index on the wire; ceil(log2 n) by default.
        value_bits: Bits of a value on the wire.
    """

    cost: Cost
    lowest: float
    highest: float
    compressor: Compressor = "top"
    index_bits: int | None = None
    value_bits: int = 32

    def propose(self, sample_magnitudes: NDArray[Any], n: int) -> int:
        """How many of n entries to keep: `best_count` between the two densities, rounded up.

        Args:
            sample_magnitudes: All n magnitudes, or an evenly spread sample of them.
            n: Entries of the bucket.
        """
        return best_count(
            sample_magnitudes,
            n,
            self.compressor,
            self.cost,
            math.ceil(self.lowest * n),
            math.ceil(self.highest * n),
            index_bits=self.index_bits,
            value_bits=self.value_bits,
        )


@dataclass(frozen=True)
class Warmup:
    """The density at each step. Local, pure.

    Args:
        target: Density after warm-up.
        steps: Length of warm-up; 0 for none.
        volume: What the sparse exchange sends at a density, over what the dense one sends: P d for
            a gather over P ranks, 3/2 d for exclusive, 2 d for owner (pairs of 8 bytes, float32).

    Raises:
        ValueError: there is a warm-up but no stage above the target.
    """

    target: float
    steps: int
    volume: Callable[[float], float]

    def __post_init__(self) -> None:
        if self.steps and not self.stages:
            raise ValueError(
                f"warmup_steps = {self.steps} has no effect: the first stage has density "
                f"{FIRST_STAGE:g}, no more than density = {self.target:g}; set warmup_steps = 0"
            )

    @property
    def stages(self) -> list[float]:
        """Densities of the stages, in their order; 1 for a stage that runs dense."""
        found = []
        density = FIRST_STAGE
        while self.steps and density > self.target:
            found.append(density if self.volume(density) < 1.0 else 1.0)
            density *= FIRST_STAGE
        return found

    def density_at(self, step: int) -> float:
        """The density of a step, counted from 0."""
        if step >= self.steps:
            return self.target
        return self.stages[step * len(self.stages) // self.steps]
