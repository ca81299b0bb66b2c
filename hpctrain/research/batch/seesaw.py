"""Seesaw: double the batch size wherever the schedule has halved the learning rate once more.

    f     = the factor of `lr.schedule` at this step's first sample, without the warm-up
    k     = the number of halvings in it: the largest k with f <= 2^-k, or 0
    batch = min(batch_global * 2^k, batch_max)
    lr    = (the learning rate from [lr]) * sqrt(batch / batch_global)

From one doubling to the next the learning rate thus falls by sqrt(2), not by 2. The ratio
lr / sqrt(batch), which sets the noise in Adam's updates, is that of the run with a fixed batch size
at every sample.

Source: Meterez et al. 2025, "Seesaw", arXiv 2510.14717. Differences: the schedule is not replaced
by steps, so the learning rate goes on falling between two doublings; growth stops at `batch_max`.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from hpctrain.batch.policy import Decision, PolicyInputs
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import Seesaw


class SeesawPolicy:
    """Batch size policy that turns part of the learning rate's decay into a larger batch (Seesaw).

    Args:
        config: The [batch] configuration section.
    """

    def __init__(self, config: Seesaw) -> None:
        self._config = config
        self.batch_size = config.batch_global
        """Global batch size of the last decision."""

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the batch size and learning rate factor that the schedule has reached."""
        config = self._config
        batch = start = config.batch_global
        # After k doublings, batch / start is 2^k. Double again if the factor has halved once more.
        while batch < config.batch_max and seen.lr_decay * batch / start <= 0.5:
            batch = min(2 * batch, config.batch_max)
        gain = math.sqrt(batch / start)
        previous = self.batch_size
        self.batch_size = batch
        if batch == previous:
            return Decision(batch, gain)
        reason = f"{previous} -> {batch}: the schedule is at {seen.lr_decay:.3g} of its peak"
        action = "grow" if batch > previous else "shrink"
        return Decision(batch, gain, reason, {"action": action, "lr_decay": seen.lr_decay})

    def state(self) -> State:
        """Return the current batch size, for the checkpoint."""
        return State(counters={"batch": self.batch_size})

    def load_state(self, state: State) -> None:
        """Restore the current batch size from a checkpoint."""
        self.batch_size = int(state.counters.get("batch") or self._config.batch_global)
