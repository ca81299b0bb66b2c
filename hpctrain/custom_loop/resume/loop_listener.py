"""The moments of a tracked loop at which `checks/` looks at the script."""

from __future__ import annotations

from torch.optim import Optimizer


class LoopListener:
    """Is told what a loop does, and changes nothing. This base class ignores all of it. Local."""

    def on_outer_loop(self, *, counts_steps: bool) -> None:
        """Note that an outermost loop over `epochs` or `steps` begins."""

    def on_batch(self, loader: object) -> None:
        """Note that a loader is about to yield a batch, or for None that an iteration begins."""

    def on_first_update(self) -> None:
        """Note that this job has made its first update."""

    def on_epoch_end_or_save(self) -> None:
        """Note a moment that is rare enough for a slow check."""

    def on_unsaved_optimizer_step(self, optimizer: Optimizer) -> None:
        """Note the step of an optimizer that is in no checkpoint."""
