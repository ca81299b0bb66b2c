"""The diversity policy's rule up to 0.9.0, which runs of those releases keep at every resume."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True)
class UnlimitedGrowthRule:
    """Stands in for `DiversityRule`. It follows every estimate upward at once, and never down."""

    initial_batch: int
    delta: float
    limits_growth: ClassVar[bool] = False

    def permit(self, b_s: float) -> int:
        """Return the batch size for this gradient diversity, however small that is."""
        return int((1.0 + self.delta) * self.initial_batch + self.delta * b_s)

    def approach(self, batch: int, permitted: int, noise: object) -> int:
        """Return the permitted batch size, or the current one if that is larger."""
        return max(permitted, batch)
