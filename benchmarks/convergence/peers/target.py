"""A training target: an accuracy or a loss that two consecutive evaluations must meet."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Target:
    """A minimum accuracy or a maximum loss; `measure` is "accuracy" or "loss"."""

    measure: str
    value: float

    @staticmethod
    def parse(text: str) -> Target:
        """Parse a target such as "accuracy:0.9" or "loss:1.8"."""
        measure, _, value = text.partition(":")
        if measure not in ("accuracy", "loss"):
            raise ValueError(f"{text}: accuracy:VALUE or loss:VALUE")
        return Target(measure, float(value))

    def __str__(self) -> str:
        return f"{self.measure}:{self.value:g}"

    @property
    def column(self) -> int:
        """Index of the target's metric in a (step, loss, accuracy) point."""
        return 2 if self.measure == "accuracy" else 1

    def is_met(self, loss: float, accuracy: float) -> bool:
        """Return True if one evaluation meets the target."""
        return accuracy >= self.value if self.measure == "accuracy" else loss <= self.value

    def reached_at(self, curve: Sequence[Sequence[float]]) -> int | None:
        """Return the first step at which this and the next evaluation meet the target, or None."""
        met = [self.is_met(loss, accuracy) for _, loss, accuracy in curve]
        for number in range(len(curve) - 1):
            if met[number] and met[number + 1]:
                return int(curve[number][0])
        return None
