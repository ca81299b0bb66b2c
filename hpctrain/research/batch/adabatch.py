"""AdaBatch: multiply the batch size by a constant factor every few epochs.

    k     = increases so far = floor(epoch / every_epochs), capped when batch_max is reached
    batch = min(batch_global * factor^k, batch_max)
    lr    = (the learning rate from [lr]) * lr_factor^k

A fixed batch size whose learning rate decays by lr_factor / factor at the same epochs has the same
ratio of learning rate to batch size. That holds with [lr] kind = "none". A scaling rule in [lr]
applies its own factor in addition, and should be used with lr_factor = 1.

Source: Devarakonda, Naumov, Garland 2017, "AdaBatch", arXiv 1712.02029, section 3: doubling every
20 epochs with a decay of 0.75 in place of 0.375. Difference: growth stops at `batch_max`, and this
decay stops with it; the [lr] schedule continues.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from hpctrain.batch.policy import Decision, PolicyInputs
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import AdaBatch

_ROUNDING_TOLERANCE = 1e-9
"""Keeps floating-point error from moving a whole number of increases up or down by one."""


class AdaBatchPolicy:
    """Batch size policy that grows the batch by a constant factor every few epochs (AdaBatch).

    Args:
        config: The [batch] configuration section.
    """

    def __init__(self, config: AdaBatch) -> None:
        self._config = config
        growths_to_max = math.log(config.batch_max / config.batch_global) / math.log(config.factor)
        self._max_growths = max(0, math.ceil(growths_to_max - _ROUNDING_TOLERANCE))
        self.n_growths = 0
        """Number of batch size increases so far."""

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the scheduled batch size and learning rate factor for the next step."""
        config = self._config
        period = config.every_epochs * seen.samples_per_epoch
        growths = min(int(seen.samples / period + _ROUNDING_TOLERANCE), self._max_growths)
        batch = self._batch_size_after_increases(growths)
        gain = config.lr_factor**growths
        if growths == self.n_growths:
            return Decision(batch, gain)
        previous = self._batch_size_after_increases(self.n_growths)
        self.n_growths = growths
        reason = f"{previous} -> {batch}: growth {growths}, every {config.every_epochs:g} epochs"
        return Decision(batch, gain, reason, {"action": "grow", "growths": growths})

    def state(self) -> State:
        """Return the number of batch size increases so far, for the checkpoint."""
        return State(counters={"growths": self.n_growths})

    def load_state(self, state: State) -> None:
        """Restore the number of batch size increases from a checkpoint."""
        self.n_growths = int(state.counters.get("growths") or 0)

    def _batch_size_after_increases(self, growths: int) -> int:
        """Return the batch size after the given number of increases, clamped to the bounds."""
        return self._config.within(self._config.batch_global * self._config.factor**growths)
