"""The default batch size policy: a constant global batch size."""

from __future__ import annotations

from dataclasses import dataclass

from hpctrain.batch.policy import Decision, PolicyInputs
from hpctrain.state import State


@dataclass(frozen=True)
class FixedBatchPolicy:
    """Stateless batch size policy that uses the same global batch size at every step."""

    batch_global: int

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the constant batch size, regardless of the measurements."""
        return Decision(self.batch_global)

    def state(self) -> State:
        """Return an empty state: a constant batch size needs no checkpoint."""
        return State()

    def load_state(self, state: State) -> None:
        """Do nothing: a constant batch size has no state to restore."""
