"""Detect batch size increases that harm training although the gradient noise justified them.

The guard rolls back an increase after which training got worse (retreat.py), and
tests half the batch size when the loss plateaus (plateau.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hpctrain.batch.policy import PolicyInputs
from hpctrain.research.batch.plateau import PlateauTest
from hpctrain.research.batch.retreat import BatchIncreaseRollback
from hpctrain.state import State


class BatchSizeOverride(NamedTuple):
    """A batch size that is imposed to undo or test an increase that may have harmed training.

    It takes precedence over the batch size that the gradient noise and the step times suggest.
    """

    batch: int
    reason: str
    """Human-readable explanation of the override, for the batch plan."""
    action: str
    """Action recorded in the batch plan: "keep", "retreat", "test" or "shrink"."""


@dataclass
class BatchGrowthGuard:
    """Monitors training after batch size increases and overrides harmful ones."""

    rollback: BatchIncreaseRollback = field(default_factory=BatchIncreaseRollback)
    plateau: PlateauTest = field(default_factory=PlateauTest)

    def propose_batch_size_override(
        self,
        batch: int,
        seen: PolicyInputs,
        since: int,
        high: float,
        noise: str,
        sizes: Sequence[int],
    ) -> BatchSizeOverride | None:
        """Return a batch size to impose if a recent increase seems to harm training, else None.

        The increase is rolled back if the loss rose or the gradient noise scale collapsed. If the
        loss has plateaued, half the batch size is tried for some steps.

        Args:
            batch: Current global batch size.
            seen: The policy's inputs.
            since: Number of steps since the last change of the batch size.
            high: Upper end of the confidence interval of B_S.
            noise: The formatted noise estimate, for the reason text.
            sizes: The candidate batch sizes.
        """
        rollback = self.rollback
        tested = self.plateau.tested
        # A run that resumed with other bounds may no longer allow the size before the test.
        if tested is not None and tested in sizes:
            return self._continue_plateau_test(tested, batch, seen, since)
        if rollback.recently_rolled_back(since):
            return BatchSizeOverride(batch, "recovering after a recent rollback", "keep")
        dropped = rollback.noise_scale_dropped(high)
        if dropped or rollback.loss_increased(seen.losses, since):
            reason = f"{noise} fell far since the increase" if dropped else "the loss rose"
            return BatchSizeOverride(
                rollback.undo_last_batch_increase(batch, seen.samples), reason, "retreat"
            )
        can_halve = bool(rollback.growths) and batch // 2 in sizes
        if can_halve and self.plateau.detect_loss_plateau(seen.losses, since, seen.samples):
            half = self.plateau.start_half_batch_trial(batch, seen.losses, seen.samples)
            return BatchSizeOverride(half, "the loss has plateaued; testing half the batch", "test")
        return None

    def _continue_plateau_test(
        self, tested: int, batch: int, seen: PolicyInputs, since: int
    ) -> BatchSizeOverride:
        """Continue the trial of half the batch size that a loss plateau started.

        The halved size is used until the trial ends. It is then kept if the loss fell, and undone
        otherwise.
        """
        if not self.plateau.is_half_batch_trial_done(seen.losses, since):
            return BatchSizeOverride(batch, f"testing for a loss below that at {tested}", "keep")
        if not self.plateau.finish_half_batch_trial(seen.losses):
            return BatchSizeOverride(tested, "the loss did not fall in the test", "keep")
        self.rollback.block_batch_size(tested, batch, seen.samples)
        return BatchSizeOverride(batch, "the loss fell in the test", "shrink")

    def state(self) -> State:
        """Return the history of batch size increases and any running trial, to checkpoint."""
        return State.nested({"retreat": self.rollback.state(), "plateau": self.plateau.state()})

    def load_state(self, state: State) -> None:
        """Restore the history of batch size increases and any running trial from a checkpoint."""
        self.rollback.load_state(state.below("retreat"))
        self.plateau.load_state(state.below("plateau"))
