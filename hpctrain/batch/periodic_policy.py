"""Base class of batch size policies that check the measurements every few steps."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from hpctrain.batch.policy import Decision, Facts, Seen
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import AdaptiveTable


class PeriodicPolicy(ABC):
    """Calls `choose_batch_size` every `check_every` steps, and keeps the result in between.

    Args:
        config: The [batch] configuration section.
    """

    def __init__(self, config: AdaptiveTable) -> None:
        self._table = config
        self.batch = config.batch_global
        """Current global batch size."""
        self.looked = 0
        """Step at which the policy last checked the measurements."""
        self.changed: int | None = None
        """Step at which the batch size last changed; None if it never has."""

    @abstractmethod
    def decide_now(self, seen: Seen) -> Decision:
        """Choose the batch size for the coming steps from the measurements, with a reason.

        Local.
        """

    def due(self, seen: Seen) -> bool:
        """Return True if `check_every` steps have passed since the last check. Local."""
        return seen.step - self.looked >= self._table.check_every

    def decide(self, seen: Seen) -> Decision:
        """Return the next step's batch size, choosing a new one if a check is due. Local."""
        if not self.due(seen):
            return Decision(self.batch)
        decision = self.decide_now(seen)
        self.looked = seen.step
        if decision.batch_global != self.batch:
            self.changed = seen.step
        self.batch = decision.batch_global
        return decision

    def kept(self, reason: str, facts: Facts) -> Decision:
        """Return a decision that keeps the current batch size, with the given reason. Local."""
        return Decision(self.batch, reason=f"kept {self.batch}: {reason}", facts=facts)

    def moved(self, batch: int, reason: str, facts: Facts) -> Decision:
        """Return a decision that changes the batch size, with the given reason. Local."""
        return Decision(batch, reason=f"{self.batch} -> {batch}: {reason}", facts=facts)

    def state(self) -> State:
        """Return the batch size and the steps of the last check and change to checkpoint. Local."""
        counters = {"batch": self.batch, "looked": self.looked, "changed": self.changed}
        return State(counters=dict(counters))

    def load_state(self, state: State) -> None:
        """Restore the policy from a checkpoint, clamping the batch size to the bounds. Local."""
        counters = state.counters
        self.batch = self._table.within(int(counters.get("batch") or self._table.batch_global))
        self.looked = int(counters.get("looked") or 0)
        changed = counters.get("changed")
        self.changed = None if changed is None else int(changed)
