"""DiveBatch: set the batch size in proportion to the gradient diversity of an epoch.

    after every `resize_every` epochs, as long as the batch is below batch_max:
        target = delta * n * Delta                  n * Delta = `seen.epoch_diversity` of that epoch
        batch  = floor(min(max(target, batch), batch_max))          NaN and infinity: batch_max
        lr     = (the learning rate from [lr]) * batch / batch_global           with rescale_lr

The batch size never shrinks. estimator = "epoch" uses n times (the sum over the epoch's samples of
|g_i|², each at the parameters of its step) / |the sum of these gradients|². That is cheap but
biased: the parameters move during the epoch, so it reflects the distance traveled more than the
diversity at one point. estimator = "oracle" computes both sums over the full training set at the
end of the epoch, which is exact and costs one more epoch of gradients.

Source: Chen, Wang, Sundaram 2025, "DiveBatch", arXiv 2509.16173, and its released code, which has
delta = 0.1 (CIFAR-10), 0.01 (CIFAR-100, Tiny-ImageNet), 20 epochs and 2048 samples. Differences:
the bounds hold for any number of ranks, and nothing else is rebuilt when the batch size changes.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from hpctrain.batch.policy import Decision, DecisionFacts, PolicyInputs
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import DiveBatch


# This checkpoint key must not change, so that earlier checkpoints still load.
_LAST_RESIZE_EPOCH_KEY = "resized"


class DiveBatchPolicy:
    """Batch size policy that grows the batch with each measured epoch's gradient diversity.

    Args:
        config: The [batch] configuration section.
    """

    def __init__(self, config: DiveBatch) -> None:
        self._config = config
        self.batch_size = config.batch_global
        """Current global batch size."""
        self.last_resize_epoch = 0
        """Number of epochs completed at the last batch size decision."""

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the next step's global batch size.

        After each epoch whose gradient diversity was measured, the batch grows in proportion to
        that diversity.
        """
        config = self._config
        epochs = seen.samples // seen.samples_per_epoch
        if epochs <= self.last_resize_epoch or not config.measures(epochs - 1, self.batch_size):
            return Decision(self.batch_size, self._lr_factor())
        self.last_resize_epoch = epochs
        diversity = seen.epoch_diversity
        before = self.batch_size
        if diversity is None:
            reason = f"kept {before}: epoch {epochs - 1} was not measured"
            return Decision(before, self._lr_factor(), reason, {"action": "keep"})
        target = config.delta * diversity
        finite = math.isfinite(target)
        facts: DecisionFacts = {"epoch_diversity": diversity if finite else None}
        self.batch_size = config.within(max(target, before) if finite else config.batch_max)
        facts["action"] = "grow" if self.batch_size > before else "keep"
        why = f"n * Delta = {diversity:.4g} by estimator {config.estimator}, times {config.delta:g}"
        change = f"{before} -> {self.batch_size}" if self.batch_size > before else f"kept {before}"
        return Decision(self.batch_size, self._lr_factor(), f"{change}: {why}", facts)

    def state(self) -> State:
        """Return the batch size and the epoch of the last decision, for the checkpoint."""
        return State(
            counters={"batch": self.batch_size, _LAST_RESIZE_EPOCH_KEY: self.last_resize_epoch}
        )

    def load_state(self, state: State) -> None:
        """Restore the batch size from a checkpoint, clamped to the configured bounds."""
        batch = state.counters.get("batch") or self._config.batch_global
        self.batch_size = self._config.within(int(batch))
        self.last_resize_epoch = int(state.counters.get(_LAST_RESIZE_EPOCH_KEY) or 0)

    def _lr_factor(self) -> float:
        return self.batch_size / self._config.batch_global if self._config.rescale_lr else 1.0
