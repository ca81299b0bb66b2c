"""Reaches a global batch size in a script by accumulating the gradients of several batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage
from hpctrain.custom_loop.updates.pending_gradients import have_zero_gradients
from hpctrain.errors import UsageError
from hpctrain.params.dtensor import fsdp2_modules

LOOP_FORM = "if track.update_due(): optimizer.step(); optimizer.zero_grad()"
"""The lines that a loop with `batch=` needs after `backward()`, for messages."""


class GradientAccumulator:
    """Accumulates a number of backward passes for each update, and scales loss and learning rate.

    Gradients are divided by the number of passes as autograd produces them, which equals dividing
    the loss. A short batch, or a last update with fewer passes, counts less, so that all samples
    have the same weight. Only the last pass communicates. The learning rate is changed only
    during `optimizer.step()`, so schedulers and checkpoints see the script's own value.

    Args:
        model: The script's model and optimizer.
        no_sync: Returns a context in which backward passes do not communicate.
    """

    def __init__(
        self, model: CheckpointedModel, no_sync: Callable[[], AbstractContextManager[Any]]
    ) -> None:
        self._model = model.user_model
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
        self._is_due = False
        self._is_synced = True
        self._checks_clearing = True
        self._grad_nodes: dict[Tensor, Any] = {}
        """The parameters' `AccumulateGrad` nodes, which torch holds only weakly."""
        self._script_lrs: list[tuple[dict[str, Any], Any]] = []
        self._without_sync = ExitStack()
        self._gradient_hooks = ExitStack()
        self._cleanup = ExitStack()
        if model.ddp is not None:
            note = torch.compiler.disable(self._note_sync_mode)
            # This hook runs first, to read DDP's sync flag before `ddp/lone_rank.py` changes it.
            self._cleanup.enter_context(model.ddp.register_forward_pre_hook(note, prepend=True))
        hook_gathered = torch.compiler.disable(self._hook_gathered_parameters)
        for unit in fsdp2_modules(self._model):
            self._cleanup.enter_context(unit.register_forward_pre_hook(hook_gathered))
        ends = Event.AFTER_UPDATE, Event.UPDATE_SKIPPED
        subscribe = model.hooks.subscribe
        self._cleanup.callback(subscribe(Stage.CHECKS, {Event.STEP_CALLED: self._check_due}))
        self._cleanup.callback(subscribe(Stage.OVERRIDE, {Event.BEFORE_UPDATE: self._scale_lr}))
        self._cleanup.callback(subscribe(Stage.RESTORE, dict.fromkeys(ends, self._restore_lr)))
        for member in model.hooks.given:
            # Avoid torch's warning about a scheduler that steps before its optimizer.
            torch_compat.mark_optimizer_stepped(member)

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
        # Frozen parameters get hooks too, because the script may unfreeze them before any pass.
        frozen = (p for p in self._model.parameters() if not p.requires_grad)
        self._grad_nodes = self._add_hooks({*optimizer_params(self._optimizer), *frozen})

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
        if self.divisor > 1:
            self._include_added_parameters()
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
        # Enter `no_sync` anew for each pass, since a static graph's first pass needs another
        # context.
        self._without_sync.close()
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

    def _add_hooks(self, parameters: Iterable[Tensor]) -> dict[Tensor, Any]:
        """Divide these parameters' gradients until the update ends, and return their nodes."""
        divide = torch.compiler.disable(self._divide)
        # A hook of the parameter itself would also divide the results of torch.autograd.grad.
        with torch.enable_grad():
            nodes = {p: node for p in parameters if (node := _find_grad_node(p))}
        for node in nodes.values():
            self._gradient_hooks.callback(node.register_prehook(divide).remove)
        return nodes

    def _hook_gathered_parameters(self, unit: nn.Module, _: object) -> None:
        """Divide the gradients of the full parameters that FSDP2 has put in place of the shards."""
        if self.divisor > 1 and torch.is_grad_enabled():
            new = [p for p in unit.parameters() if p.requires_grad and p not in self._grad_nodes]
            self._grad_nodes |= self._add_hooks(new)

    def _include_added_parameters(self) -> None:
        """Divide the gradients of parameters that have joined the optimizer since the last pass."""
        trained = (p for p in optimizer_params(self._optimizer) if p.requires_grad)
        if added := [p for p in trained if p not in self._grad_nodes]:
            self._grad_nodes |= self._add_hooks(added)
        for parameter in added:
            if parameter.grad is not None and self.divides_gradients:
                parameter.grad.div_(self.divisor / self.weigh_batch())

    def _divide(self, gradients: tuple[Tensor | None, ...]) -> tuple[Tensor, ...] | None:
        """Divide a new gradient by the number of passes.

        Raises `UsageError` if the loop has changed the gradients that were accumulated so far.
        """
        self._gradients.on_gradient()
        # After an update's first pass, nothing but autograd may change the gradients.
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
        if not step.is_given:
            return
        while self._script_lrs:
            group, lr = self._script_lrs.pop()
            group["lr"] = lr


def _find_grad_node(parameter: Tensor) -> Any:
    """Return a parameter's `AccumulateGrad` node, even if it is frozen, or else None."""
    if parameter.requires_grad:
        return get_gradient_edge(parameter).node
    # Frozen tensors of other classes, such as quantized weights, may not support autograd.
    is_plain = type(parameter) in (Tensor, torch.nn.Parameter) and not parameter.is_inference()
    if not is_plain or not (parameter.is_floating_point() or parameter.is_complex()):
        return None
    node = get_gradient_edge(parameter.requires_grad_(True)).node
    # A frozen parameter keeps its node as long as the caller holds a reference to the node.
    parameter.requires_grad_(False)
    return node
