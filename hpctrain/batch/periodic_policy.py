"""Base class of batch size policies that check the measurements every few steps."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import AdaptiveTable


# These checkpoint keys must not change, so that earlier checkpoints still load.
_LAST_CHECK_STEP_KEY = "looked"
_LAST_CHANGE_STEP_KEY = "changed"


class PeriodicBatchPolicy(ABC):
    """Base class of policies that reconsider the global batch size every few steps.

    It calls `choose_batch_size` every `check_every` steps, and keeps the result in between.

    Args:
        config: The [batch] configuration section.
    """

    def __init__(self, config: AdaptiveTable) -> None:
        self._config = config
        self.batch_size = config.batch_global
        """Current global batch size."""
        self.last_check_step = 0
        """Step at which the policy last checked the measurements."""
        self.last_change_step: int | None = None
        """Step at which the batch size last changed; None if it never has."""

    @abstractmethod
    def choose_batch_size(self, seen: PolicyInputs) -> Decision:
        """Choose the batch size for the coming steps from the latest training measurements.

        The returned decision includes a reason for the log.
        """

    def is_batch_size_check_due(self, seen: PolicyInputs) -> bool:
        """Return True if the batch size was last reconsidered `check_every` steps ago or more."""
        return seen.step - self.last_check_step >= self._config.check_every

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the next step's batch size, choosing it anew every `check_every` steps."""
        if not self.is_batch_size_check_due(seen):
            return Decision(self.batch_size)
        decision = self.choose_batch_size(seen)
        self.last_check_step = seen.step
        if decision.batch_global != self.batch_size:
            self.last_change_step = seen.step
        self.batch_size = decision.batch_global
        return decision

    def keep_batch_size(self, reason: str, facts: DecisionFacts) -> Decision:
        """Return a decision that keeps the current batch size, with the given reason."""
        return Decision(self.batch_size, reason=f"kept {self.batch_size}: {reason}", facts=facts)

    def change_batch_size(self, batch: int, reason: str, facts: DecisionFacts) -> Decision:
        """Return a decision that changes the batch size, with the given reason."""
        return Decision(batch, reason=f"{self.batch_size} -> {batch}: {reason}", facts=facts)

    def state(self) -> State:
        """Return the batch size, and when it was last checked and changed, to checkpoint."""
        return State(
            counters={
                "batch": self.batch_size,
                _LAST_CHECK_STEP_KEY: self.last_check_step,
                _LAST_CHANGE_STEP_KEY: self.last_change_step,
            }
        )

    def load_state(self, state: State) -> None:
        """Restore the batch size from a checkpoint, clamped to the configured bounds."""
        counters = state.counters
        saved_batch = int(counters.get("batch") or self._config.batch_global)
        # The run may resume with other bounds than it was saved with.
        self.batch_size = self._config.within(saved_batch)
        self.last_check_step = int(counters.get(_LAST_CHECK_STEP_KEY) or 0)
        changed = counters.get(_LAST_CHANGE_STEP_KEY)
        self.last_change_step = None if changed is None else int(changed)
