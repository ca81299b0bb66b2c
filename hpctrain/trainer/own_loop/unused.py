"""Finds gradients that wait for an update, which a checkpoint would lose."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.models.spread import local_part

_SAMPLE = 16
"""How many parameters are looked at; a backward pass reaches most of them."""


class UnusedGradients:
    """Notices gradients that came after the last `optimizer.step()`. Every method is local.

    Args:
        optimizer: The optimizer that uses them; other parameters' gradients do not count.
        module: The model. FSDP2 accumulates outside `.grad`, so its forward passes are watched.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, module: nn.Module | None = None) -> None:
        self._optimizer = optimizer
        self._some = sample_of(optimizer)
        self._has_passed = self._has_stepped = False
        self._seen: Tensor | None = None
        """A parameter whose unused gradient the last look has marked."""
        self._are_discarded = False
        """Whether the loop clears such gradients unused, as a GAN does the discriminator's."""
        self._hooks = [optimizer.register_step_post_hook(self._after_step)]
        for root in _fsdp2_roots(module) if module is not None else ():
            self._hooks.append(root.register_forward_pre_hook(self._before_forward))

    @property
    def exist(self) -> bool:
        """Whether there are any. On a GPU this may wait for it."""
        has_stepped, self._has_stepped = self._has_stepped, False
        self._note_discarded()
        if has_stepped and self._are_discarded:
            return False
        if not any(p.grad is not None for p in self._some):
            self._some = sample_of(self._optimizer)
        self._seen = next((p for p in self._some if p.grad is not None and _is_new(p.grad)), None)
        if self._seen is not None:
            self._seen.grad._hpctrain_seen = True  # type: ignore[union-attr] # a mark of ours
        return self._seen is not None or self._has_passed

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def _before_forward(self, module: nn.Module, args: Any) -> None:
        if torch.is_grad_enabled():
            self._has_passed = True

    def _after_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        self._note_discarded()
        self._has_passed, self._has_stepped = False, self._seen is not None
        self._seen = None
        if not any(p.grad is not None for p in self._some):
            self._some = sample_of(optimizer)
        for parameter in self._some:
            if (gradient := parameter.grad) is not None:
                gradient._hpctrain_used = gradient._version  # type: ignore[attr-defined] # ours

    def _note_discarded(self) -> None:
        if self._seen is not None and not hasattr(self._seen.grad, "_hpctrain_seen"):
            self._are_discarded = True


def sample_of(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return some of an optimizer's parameters, preferably those with a gradient. Local."""
    held = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
    held = [p for p in held if p.grad is not None] or held
    return held[:: max(1, len(held) // _SAMPLE)]


def _is_new(gradient: Tensor) -> bool:
    """Whether it was written to since it was used, and not to clear it."""
    if getattr(gradient, "_hpctrain_used", None) == gradient._version:
        return False
    local = local_part(gradient)
    return bool((local.coalesce().values() if local.is_sparse else local).any())


def _fsdp2_roots(module: nn.Module) -> list[nn.Module]:
    """Return the outermost modules to which `fully_shard` was applied."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if isinstance(module, getattr(fsdp, "FSDPModule", ())):
        return [module]
    return [root for child in module.children() for root in _fsdp2_roots(child)] if fsdp else []
