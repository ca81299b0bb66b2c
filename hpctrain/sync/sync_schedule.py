"""Decide when a synchronization round is due, by local steps, mean steps or seconds.

    steps:        every rank takes `every` steps
    total_steps:  the ranks take `every` steps on average; a fast rank takes more
    seconds:      `every` seconds have passed since the last round

The last two use the latest result of the control plane's non-blocking all-reduce. That result is
identical on all ranks, but reaches each at a different local step. All ranks then enter the same
round, which is the only place where a fast rank waits.

Source of total_steps: Teng et al. 2019, arXiv 1905.10395, algorithm 2, where a server counts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

from hpctrain.state import Counter

Unit = Literal["steps", "total_steps", "seconds"]

# This checkpoint key must not change, so that earlier checkpoints still load.
_LAST_SYNC_KEY = "last_meeting"


@dataclass(frozen=True)
class ElapsedStepsAndTime:
    """How far training has progressed, in steps, epochs and seconds.

    It is used to decide when the model replicas next synchronize their parameters.
    """

    step: int
    """Number of steps taken by this rank, including the current one."""
    epoch: float
    total_steps: float = 0.0
    """The total of all ranks' steps, divided by the number of ranks, from the latest control
    all-reduce. It is named after `unit = "total_steps"`.
    """
    seconds: float = 0.0
    """Seconds since this launch of the run started, from the latest control all-reduce."""

    def progress_in_unit(self, unit: Unit) -> float:
        """Return the progress in local steps, mean steps or seconds, as `unit` selects."""
        return {"steps": self.step, "total_steps": self.total_steps, "seconds": self.seconds}[unit]


class PeriodicSyncTimer:
    """Decides when the model replicas must next synchronize, from the time of their last sync.

    All replicas reach the same decision.

    Args:
        unit: Unit of the period.
        period: Maps the epoch to the period between two rounds.
    """

    def __init__(self, unit: Unit, period: Callable[[float], int]) -> None:
        self._unit = unit
        self._period = period
        self._last_sync = 0.0

    def is_due(self, now: ElapsedStepsAndTime) -> bool:
        """Return True if a full period has passed since the replicas last synchronized."""
        since_last_sync = now.progress_in_unit(self._unit) - self._last_sync
        return since_last_sync >= self._period(now.epoch)

    def mark_synced(self, now: ElapsedStepsAndTime) -> None:
        """Record that the replicas have just synchronized."""
        self._last_sync = now.progress_in_unit(self._unit)

    def checkpoint_counters(self) -> dict[str, Counter]:
        """Return when the replicas last synchronized, and in which unit, to checkpoint."""
        return {_LAST_SYNC_KEY: self._last_sync, "unit": self._unit}

    def load_checkpoint_counters(self, counters: Mapping[str, Counter]) -> None:
        """Restore from a checkpoint when the replicas last synchronized parameters.

        Seconds count from the start of each launch. If the unit changed or the rule is new, the
        replicas synchronize at once.
        """
        saved_unit = counters.get("unit", self._unit)
        if self._unit != "seconds" and saved_unit == self._unit:
            self._last_sync = float(counters.get(_LAST_SYNC_KEY) or 0.0)
