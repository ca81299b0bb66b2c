"""Calls functions before and after each update of a script's optimizer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from hpctrain.custom_loop.multi_optimizer import unwrap_optimizers


def call_when_gradients_exist(
    action: Callable[[], object], optimizer: Optimizer, args: Any, kwargs: Any
) -> Any:
    """From an optimizer's step pre-hook, run `action` as soon as the step has its gradients. Local.

    Lightning computes them inside the step, in a closure. LBFGS must not see parameters change
    between its evaluations, so there the action comes first.

    Returns:
        The value that the pre-hook must return.
    """
    closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
    if closure is None or isinstance(optimizer, torch.optim.LBFGS):
        action()
        return None
    pending = [action]

    def evaluate_then_act() -> Any:
        loss = closure()
        while pending:
            pending.pop()()
        return loss

    return args[:1], kwargs | {"closure": evaluate_then_act}


class UpdateHooks:
    """Runs one function before each update of an optimizer, and one after it. Local.

    The functions may be collective over several replicas. A `GradScaler` skips an update only on
    the replica that has overflowed, which would leave the others waiting. So with a scaler both
    functions are postponed to `run_postponed`, and also run for a skipped update.

    Args:
        optimizer: The optimizer; of several, the first begins an update and the last ends it.
        before: Called when the gradients are there and the parameters are still unchanged.
        after: Called when the parameters have been updated.
        scaler: The script's enabled `GradScaler`, if it has one.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        before: Callable[[], None],
        after: Callable[[], None],
        scaler: Any,
    ) -> None:
        self._before, self._after, self._scaler = before, after, scaler
        self._in_update = False
        self._loss_scale: float | None = None
        optimizers = unwrap_optimizers(optimizer)
        self._hooks = [
            optimizers[0].register_step_pre_hook(torch.compiler.disable(self._on_step_begin)),
            optimizers[-1].register_step_post_hook(torch.compiler.disable(self._on_step_end)),
        ]

    def run_postponed(self) -> None:
        """Run both functions if the scaler has made or skipped an update since the last call.

        All ranks must call it at the same places of the loop, at least once between two updates.
        """
        if self._scaler is None:
            return
        previous, self._loss_scale = self._loss_scale, self._scaler.get_scale()
        was_skipped = previous is not None and self._loss_scale < previous
        if self._in_update or was_skipped:
            self._in_update = False
            self._before()
            self._after()

    def forget_loss_scale(self) -> None:
        """Do not take the next change of the loss scale for a skipped update, as after a resume."""
        self._loss_scale = None

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        for hook in self._hooks:
            hook.remove()

    def _on_step_begin(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        was_in_update, self._in_update = self._in_update, True
        if was_in_update or self._scaler is not None:
            return None
        return call_when_gradients_exist(self._before, optimizer, args, kwargs)

    def _on_step_end(self, *_: Any) -> None:
        if self._in_update and self._scaler is None:
            self._in_update = False
            self._after()
