"""Roll back a batch size increase after which training got worse.

A learning rate that grows with the batch size reaches a limit that the gradient noise does not
predict: beyond about 2 / (largest curvature) the parameters oscillate across the valley. There are
two symptoms.

    noise   the mean gradient grows and B_S = 1 + s2 / mu2 falls, often by a factor of 2 to 50: its
            interval drops below `NOISE_DROP_RATIO` times the lower end that justified the increase
    loss    the training loss rises: the mean of the last `RECENT_LOSSES` reports (or those since
            the change) exceeds that of up to `BASELINE_LOSSES` before them by more than `SIGMAS`
            standard errors

Either symptom undoes the last increase and blocks that batch size until `BACKOFF_FACTOR` times as
many samples have been processed. It is thus retried a logarithmic number of times, and the next
larger size later still. Neither symptom is checked within `RECOVERY_STEPS` steps of a rollback,
while the measurements still reflect the larger batch.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean, stdev

from hpctrain.state import State

NOISE_DROP_RATIO = 0.5
BACKOFF_FACTOR = 4
RECENT_LOSSES = 10
BASELINE_LOSSES = 30
SIGMAS = 4.0
RECOVERY_STEPS = 30
_MIN_LOSSES = 5
"""Minimum number of recent losses, and of baseline losses, needed to compare them."""

# These checkpoint keys must not change, so that earlier checkpoints still load.
_BLOCKED_BATCH_KEY = "barred"
_ROLLED_BACK_KEY = "went_back"


@dataclass
class BatchIncreaseRollback:
    """Tracks batch size increases, detects harmful ones and blocks them for a while."""

    growths: list[tuple[int, float]] = field(default_factory=list)
    """(previous batch size, lower end of B_S) of each increase still in effect, oldest first."""
    blocked_batch: int | None = None
    """Smallest batch size that is blocked after a rollback; None if none is."""
    blocked_until: int = 0
    """Sample count from which the blocked batch size, but no larger one, is allowed again."""
    rolled_back: bool = False
    """True if the last change of the batch size was a rollback."""

    def record_batch_size_change(self, before: int, after: int, low: float, samples: int) -> None:
        """Record a batch size change, so that an increase can be undone if it harms training.

        It is not called for rollbacks. `low` is the lower confidence bound of B_S, the gradient
        noise scale plus 1.
        """
        self.rolled_back = False
        if after == self.blocked_batch:  # retrying the blocked size: now block the next larger one
            self.blocked_batch = 2 * after
            self.blocked_until = BACKOFF_FACTOR * samples
        if after > before:
            self.growths.append((before, low))
        else:
            self.growths = [(size, b_s) for size, b_s in self.growths if size < after]

    def noise_scale_dropped(self, high: float) -> bool:
        """Return True if the gradient noise scale has collapsed since the batch size last grew.

        That is a sign that the increase did harm. `high` is the upper confidence bound of B_S, the
        noise scale plus 1.
        """
        if not self.growths:
            return False
        _, low_at_increase = self.growths[-1]
        return high < NOISE_DROP_RATIO * low_at_increase

    def loss_increased(self, losses: Sequence[tuple[int, float]], since: int) -> bool:
        """Return True if the training loss has risen significantly after a batch size increase.

        Args:
            losses: The recent (step, loss) pairs.
            since: Number of steps since the batch size last changed.
        """
        values = [loss for _, loss in losses]
        latest_step = losses[-1][0] if losses else 0
        n_since_change = sum(step > latest_step - since for step, _ in losses)
        count = min(RECENT_LOSSES, max(n_since_change, 1))
        recent = values[-count:]
        earlier = values[-count - BASELINE_LOSSES : -count]
        if not self.growths or min(len(recent), len(earlier)) < _MIN_LOSSES:
            return False
        # The standard error of the difference between the two means.
        error = stdev(earlier) * (1.0 / len(recent) + 1.0 / len(earlier)) ** 0.5
        return bool(fmean(recent) > fmean(earlier) + SIGMAS * error)

    def recently_rolled_back(self, since: int) -> bool:
        """Return True if a batch size increase was undone within the last few steps.

        `since` is the number of steps since the batch size last changed.
        """
        return self.rolled_back and since < RECOVERY_STEPS

    def undo_last_batch_increase(self, batch: int, samples: int) -> int:
        """Undo the last batch size increase, and return the batch size from before it.

        The harmful size, `batch`, is blocked for a while.
        """
        before, _ = self.growths[-1]
        self.block_batch_size(batch, before, samples)
        self.rolled_back = True
        return before

    def block_batch_size(self, batch: int, fallback: int, samples: int) -> None:
        """Forbid batch sizes of `batch` and above for a while, because they harmed training.

        Training continues at the batch size `fallback`.
        """
        self.blocked_batch = batch
        self.blocked_until = BACKOFF_FACTOR * samples
        self.growths = [(size, b_s) for size, b_s in self.growths if size < fallback]

    def is_batch_size_allowed(self, batch: int, samples: int) -> bool:
        """Return True unless this batch size is still forbidden because it harmed training.

        `samples` is the number of samples processed so far, in which the waiting time is counted.
        """
        if self.blocked_batch is None or batch < self.blocked_batch:
            return True
        return batch == self.blocked_batch and samples >= self.blocked_until

    def state(self) -> State:
        """Return the past batch size increases and the forbidden size, for the checkpoint."""
        blocked = {_BLOCKED_BATCH_KEY: self.blocked_batch, "until": self.blocked_until}
        growths = json.dumps(self.growths)
        return State(counters={**blocked, _ROLLED_BACK_KEY: self.rolled_back, "growths": growths})

    def load_state(self, state: State) -> None:
        """Restore the past batch size increases and the forbidden size from a checkpoint."""
        counters = state.counters
        blocked_batch = counters[_BLOCKED_BATCH_KEY]
        self.blocked_batch = None if blocked_batch is None else int(blocked_batch)
        self.blocked_until = int(counters["until"] or 0)
        self.rolled_back = bool(counters[_ROLLED_BACK_KEY])
        growths = json.loads(str(counters["growths"]))
        self.growths = [(int(before), float(low)) for before, low in growths]
