"""The callbacks through which `checks/` inspects a tracked training loop."""

from __future__ import annotations

from torch.optim import Optimizer


class LoopListener:
    """Observes a training loop without changing it. The default methods do nothing."""

    def on_outer_loop(self, indices: range, *, counts_steps: bool) -> None:
        """Note that an outermost loop over `epochs` or `steps` begins."""

    def on_batch(self, loader: object) -> None:
        """Note that a loader is about to yield a batch, or for None that an iteration begins."""

    def on_first_update(self) -> None:
        """Note that this job has made its first update."""

    def on_epoch_end_or_save(self) -> None:
        """Note an epoch's end or a checkpoint; both are rare enough for slow checks."""

    def on_stop_or_join(self) -> None:
        """Note that this job trains no further."""

    def on_unsaved_optimizer_step(self, optimizer: Optimizer) -> None:
        """Note the step of an optimizer that is in no checkpoint."""
