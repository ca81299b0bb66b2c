"""Counts the dense start in optimizer steps, and ends it early at its share of the run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any

_COUNTER_PREFIX = "start_"


@dataclass
class StartSchedule:
    """How far a dense start has come. It is equal on all senders, and its methods are local."""

    extra_passes: int | None = 0
    """Exchanges that were not the first of their optimizer step; None if each counts as a step."""
    origin: int | None = None
    """The run's progress after the first step. A rebuilt exchange starts in the middle of a run."""
    allowance: int | None = None
    """The progress that the start may take."""
    end: int | None = None
    """The optimizer steps that have used up the allowance, once they have."""

    def note_progress(self, steps: int, done: int, allowance: int) -> None:
        """End the start if its `steps` optimizer steps have taken their allowance."""
        if steps <= 1 or self.origin is None or self.allowance is None:
            self.origin, self.allowance = done, allowance
        # The first step precedes the origin, so it counts as much as the others do on average.
        elif self.end is None and (done - self.origin) * steps >= self.allowance * (steps - 1):
            self.end = steps

    @property
    def counters(self) -> dict[str, Any]:
        """The entries that a checkpoint stores, and that `from_counters` reads."""
        return {_COUNTER_PREFIX + name: value for name, value in asdict(self).items()}

    @classmethod
    def from_counters(cls, counters: Mapping[str, Any]) -> StartSchedule:
        """Return the schedule in an exchange's checkpoint."""
        return cls(*(counters.get(_COUNTER_PREFIX + field.name) for field in fields(cls)))
