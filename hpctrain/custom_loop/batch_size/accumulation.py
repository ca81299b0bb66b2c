"""Reaches a global batch size in a script by accumulating the gradients of several batches."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DistributedDataParallel

from hpctrain.compat import torch_compat
from hpctrain.custom_loop.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.multi_optimizer import optimizer_params
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage
from hpctrain.custom_loop.updates.pending_gradients import have_zero_gradients
from hpctrain.errors import UsageError

LOOP_FORM = "if track.update_due(): optimizer.step(); optimizer.zero_grad()"
"""The lines that a loop with `batch=` needs after `backward()`, for messages."""


class GradientAccumulator:
    """Accumulates a number of backward passes for each update, and scales loss and learning rate.

    Gradients are divided by the number of passes as autograd produces them, which equals dividing
    the loss. A short batch, or a last update with fewer passes, counts less, so that all samples
    have the same weight. Only the last pass communicates. The learning rate is changed only
    during `optimizer.step()`, so schedulers and checkpoints see the script's own value. Local.

    Args:
        model: The script's model and optimizer.
        no_sync: Returns a context in which backward passes do not communicate.
    """

    def __init__(
        self, model: CheckpointedModel, no_sync: Callable[[], AbstractContextManager[Any]]
    ) -> None:
        self._optimizer = model.optimizer
        self._gradients = model.hooks.gradients
        self._no_sync = no_sync
        self.passes = 1
        """The number of backward passes of the running update."""
        self.divisor = 1
        """The number by which the gradients are divided: the passes that were planned."""
        self.weigh_batch: Callable[[], float] = lambda: 1.0
        """Returns the size of the current batch, as a share of a full one."""
        self._lr_factor = 1.0
        self.passes_done = 0
        self.last_lr_factor = 1.0
        """The factor on the learning rate of the update that was last due."""
        self.divides_gradients = True
        """False if the loop weights its losses by samples, which yields the mean already."""
        self._is_due, self._is_synced = False, True
        self._checks_clearing = True
        self._grad_nodes: list[Any] = []
        """The parameters' `AccumulateGrad` nodes, which torch holds only weakly."""
        self._script_lrs: list[tuple[dict[str, Any], Any]] = []
        self._without_sync, self._gradient_hooks = ExitStack(), ExitStack()
        self._cleanup = ExitStack()
        if model.ddp is not None:
            note = torch.compiler.disable(self._note_sync_mode)
            # First, to see the script's flag and not that of `ddp/lone_rank.py`.
            self._cleanup.enter_context(model.ddp.register_forward_pre_hook(note, prepend=True))
        ends = Event.AFTER_UPDATE, Event.UPDATE_SKIPPED
        subscribe = model.hooks.subscribe
        self._cleanup.callback(subscribe(Stage.CHECKS, {Event.STEP_CALLED: self._check_due}))
        self._cleanup.callback(subscribe(Stage.OVERRIDE, {Event.BEFORE_UPDATE: self._scale_lr}))
        self._cleanup.callback(subscribe(Stage.RESTORE, dict.fromkeys(ends, self._restore_lr)))
        for member in model.hooks.given:
            torch_compat.mark_optimizer_stepped(member)  # a scheduler may now step before it

    def begin_update(self, passes: int, lr_factor: float) -> None:
        """Start an update of `passes` backward passes, with this factor on the learning rate."""
        self.passes = self.divisor = passes
        self._lr_factor = lr_factor
        self.passes_done = 0
        self._gradient_hooks.close()
        self._without_sync.close()
        if passes == 1:
            return
        self._without_sync.enter_context(self._no_sync())
        divide = torch.compiler.disable(self._divide)
        # A hook of the parameter itself would also divide the results of torch.autograd.grad.
        with torch.enable_grad():
            trained = [p for p in optimizer_params(self._optimizer) if p.requires_grad]
            self._grad_nodes = [get_gradient_edge(parameter).node for parameter in trained]
        for node in self._grad_nodes:
            self._gradient_hooks.callback(node.register_prehook(divide).remove)

    def end_with_next_pass(self) -> None:
        """Let the next backward pass complete the running update, because training ends there."""
        if self.passes_done < self.passes - 1:
            self.passes = self.passes_done + 1
            self._without_sync.close()

    def count_pass(self) -> bool:
        """Count the backward pass that has just ended; return True if it completes the update.

        Raises:
            UsageError: That pass is the last, and ran inside the script's own `no_sync`.
        """
        self.passes_done += 1
        self._is_due = self.passes_done == self.passes
        if self._is_due:
            self.last_lr_factor = self._lr_factor
            if not self._is_synced:
                raise UsageError(
                    "an update is due, but DDP has not averaged the last backward pass. With "
                    "batch=, hpctrain decides which passes communicate: remove no_sync and the "
                    "loop's own accumulation"
                )
            return True
        self._without_sync.close()  # the first pass of a static graph has a context of its own
        if self.passes_done < self.passes - 1:
            self._without_sync.enter_context(self._no_sync())
        self._gradients.record()
        self._gradients.changed.clear()
        return False

    def check_gradients_cleared(self) -> None:
        """Between two batches, check that the first update has ended with `zero_grad`.

        Raises:
            UsageError: It has not. The loop then clears the gradients before each batch, which
                would only fail when the batch size grows.
        """
        if self._is_due and self._checks_clearing:
            self._checks_clearing = False
            if not have_zero_gradients(optimizer_params(self._optimizer)):
                raise UsageError(
                    "with batch=, an update accumulates several batches, so clear the gradients "
                    f"after the update and nowhere else: {LOOP_FORM}"
                )

    def close(self) -> None:
        """Remove all hooks, and let every backward pass communicate again."""
        self._gradient_hooks.close()
        self._without_sync.close()
        self._cleanup.close()

    def _divide(self, gradients: tuple[Tensor | None, ...]) -> tuple[Tensor, ...] | None:
        """Divide a new gradient by the number of passes, if the earlier ones are still there."""
        self._gradients.on_gradient()
        if self.passes_done and self._gradients.changed:
            changed, self._gradients.changed = self._gradients.changed, set()
            if not changed.isdisjoint(optimizer_params(self._optimizer)):
                raise UsageError(
                    "the loop has cleared or changed gradients that batch= is still accumulating. "
                    f"Clip and clear them only when an update is due: {LOOP_FORM}"
                )
        (gradient,) = gradients
        if gradient is None or not self.divides_gradients:
            return None
        return (gradient / (self.divisor / self.weigh_batch()),)

    def _note_sync_mode(self, ddp: DistributedDataParallel, _: object) -> None:
        """Note whether DDP will average the gradients of this forward pass (a pre-hook)."""
        if torch.is_grad_enabled():
            self._is_synced = ddp.require_backward_grad_sync

    def _check_due(self, step: OptimizerStep) -> None:
        if step.is_given and not self._is_due:
            raise UsageError(
                "with batch=, the optimizer may step only when an update is due. After "
                f"backward(), write: {LOOP_FORM}"
            )

    def _scale_lr(self, step: OptimizerStep) -> None:
        if step.is_given and self.last_lr_factor != 1.0 and not self._script_lrs:
            self._script_lrs = [(group, group["lr"]) for group in step.optimizer.param_groups]
            for group, lr in self._script_lrs:
                group["lr"] = lr * self.last_lr_factor

    def _restore_lr(self, step: OptimizerStep) -> None:
        while step.is_given and self._script_lrs:
            group, lr = self._script_lrs.pop()
            group["lr"] = lr
