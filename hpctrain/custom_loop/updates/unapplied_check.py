"""Detects gradients that an optimizer is still going to apply, which a checkpoint would lose."""

from __future__ import annotations

import sys
from collections.abc import Set
from contextlib import ExitStack

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage, UpdateHooks
from hpctrain.custom_loop.updates.pending_gradients import GradientStamp, have_zero_gradients

_NUM_SAMPLED_PARAMS = 16
"""Approximate number of parameters to inspect; a backward pass reaches most parameters."""


class UnappliedGradDetector:
    """Detects gradients accumulated since the last `optimizer.step()`. All methods are local.

    Args:
        optimizer: The optimizer that applies them; gradients of other parameters are ignored.
        hooks: The model's hooks. FSDP2 accumulates outside `.grad`, so the forward passes of a
            sharded model are watched too.
    """

    def __init__(self, optimizer: Optimizer, hooks: UpdateHooks) -> None:
        self._optimizer = optimizer
        self._gradients = hooks.gradients
        self._sampled = evenly_spaced_parameters(optimizer)
        self._applied: dict[Tensor, GradientStamp] = {}
        self._ran_forward = False
        self._watched: Tensor | None = None
        """A parameter whose gradient was unapplied at the last poll."""
        self._was_discarded = False
        """True if the loop has cleared the watched gradient without applying it.

        A GAN does so with the gradients that the generator's loss leaves in the discriminator.
        """
        self._has_stepped = False
        """True if the optimizer has stepped since the last poll."""
        self._gradient_hook = ExitStack()
        self._forward_hooks = [
            root.register_forward_pre_hook(self._record_training_forward)
            for root in _fsdp2_root_modules(hooks.model)
        ]
        hooks.subscribe(
            Stage.RECORDS,
            {Event.GRADIENTS_DISCARDED: self._on_discard, Event.AFTER_UPDATE: self._on_update},
        )

    def poll_unapplied_grads(self) -> bool:
        """Look for a gradient that no update has applied, and return True if one exists.

        A hook then watches that gradient, so that the next poll knows whether the loop has
        discarded it. A poll may synchronize with the GPU.
        """
        self._gradients.find_discarded()
        self._gradient_hook.close()
        # A loop that has discarded such gradients before is taken to do so after every step.
        is_leftover = self._was_discarded and self._has_stepped
        self._has_stepped = False
        self._watched = None
        if is_leftover:
            return False
        self._watched = next(filter(self._is_unapplied, self._sample_parameters()), None)
        if self._watched is not None and self._watched.requires_grad:
            self._gradients.record()
            on_gradient = torch.compiler.disable(lambda _: self._gradients.on_gradient())
            self._gradient_hook.enter_context(self._watched.register_hook(on_gradient))
        return self._watched is not None or self._ran_forward

    def close(self) -> None:
        """Remove the gradient and forward hooks."""
        self._gradient_hook.close()
        for hook in self._forward_hooks:
            hook.remove()

    def _sample_parameters(self) -> list[nn.Parameter]:
        if not any(p.grad is not None for p in self._sampled):
            self._sampled = evenly_spaced_parameters(self._optimizer)
        return self._sampled

    def _is_unapplied(self, parameter: Tensor) -> bool:
        stamp = self._applied.get(parameter)
        is_applied = stamp is not None and stamp.matches(parameter.grad)
        return not is_applied and not have_zero_gradients([parameter])

    def _record_training_forward(self, *_: object) -> None:
        if torch.is_grad_enabled():
            self._ran_forward = True
            if self._watched is not None:  # autograd calls no hook of a sharded parameter
                self._gradients.find_discarded()

    def _on_discard(self, parameters: Set[Tensor]) -> None:
        if self._watched in parameters:
            self._was_discarded = True

    def _on_update(self, step: OptimizerStep) -> None:
        if step.optimizer is self._optimizer:
            self._ran_forward = False
            if self._watched is not None:
                self._has_stepped = True
                self._watched = None
                self._gradient_hook.close()
            sampled = self._sample_parameters()
            self._applied = {p: GradientStamp(p.grad) for p in sampled if p.grad is not None}


def evenly_spaced_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return an evenly spaced subset of an optimizer's trainable parameters.

    Parameters that have a gradient are preferred.
    """
    params = [p for p in optimizer_params(optimizer) if p.requires_grad]
    params = [p for p in params if p.grad is not None] or params
    stride = max(1, len(params) // _NUM_SAMPLED_PARAMS)
    return params[::stride]


def _fsdp2_root_modules(module: nn.Module) -> list[nn.Module]:
    """Return the outermost modules to which `fully_shard` was applied."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    # If the script has not imported FSDP, the empty tuple matches no module.
    if isinstance(module, getattr(fsdp, "FSDPModule", ())):
        return [module]
    children = module.children() if fsdp else ()
    return [root for child in children for root in _fsdp2_root_modules(child)]
