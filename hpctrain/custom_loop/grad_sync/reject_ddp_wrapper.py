"""Rejects DistributedDataParallel around a model that `attach` or `reconcile` synchronizes.

DDP would all-reduce the full gradient at every step, in addition to whatever hpctrain sends.
Lightning and the Hugging Face Trainer add the wrapper themselves, before or after hpctrain is given
the model.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.custom_loop.updates.hooks import Event, Stage, UpdateHooks
from hpctrain.errors import UsageError

_DDP_ERROR_MESSAGE = (
    "the model is in DistributedDataParallel, which all-reduces the gradients of all ranks itself, "
    "so hpctrain.attach and hpctrain.reconcile would save no communication. Leave that wrapper "
    "out: hpctrain takes its place. To keep it, use hpctrain.track(model, optimizer), which also "
    "takes exchange=... and sync=[...]. Lightning, Accelerate and the Hugging Face Trainer add the "
    "wrapper themselves: use hpctrain.track or hpctrain's callbacks there "
    "(docs/guides/accelerate-lightning-transformers.md)"
)


def check_no_ddp_wrapper(model: nn.Module) -> None:
    """Raise `UsageError` if the model is, or contains, a DDP wrapper over several ranks."""
    if any(map(_is_multi_rank_ddp, model.modules())):
        raise UsageError(_DDP_ERROR_MESSAGE)


def forbid_ddp_wrapping(updates: UpdateHooks) -> ExitStack:
    """Install hooks that raise `UsageError` if a DDP wrapper is put around the model.

    A wrapper that is created later is refused in its constructor. One that exists already cannot be
    found from the model, and is refused in the first forward pass.

    Returns:
        A stack whose `close` removes the hooks.
    """
    model = updates.model

    def on_new_child(parent: nn.Module, name: str, child: nn.Module | None) -> None:
        if child is None or not _is_multi_rank_ddp(parent):
            return
        if set(child.parameters()) & set(model.parameters()):
            raise UsageError(_DDP_ERROR_MESSAGE)

    hooks = ExitStack()
    until_first_step = ExitStack()
    hooks.callback(register_module_module_registration_hook(on_new_child).remove)
    hooks.callback(until_first_step.close)
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        for module in (model, *model.children()):  # a ModuleList is never called itself
            if not isinstance(module, torch.jit.ScriptModule):  # TorchScript modules take no hooks
                hook = module.register_forward_pre_hook(_raise_if_inside_ddp)
                until_first_step.callback(hook.remove)
        updates.subscribe(Stage.CHECKS, {Event.AFTER_UPDATE: lambda _: until_first_step.close()})
    return hooks


def _raise_if_inside_ddp(module: nn.Module, inputs: Any) -> None:
    """Raise `UsageError` if this forward pass runs inside a multi-rank DDP wrapper (a pre-hook)."""
    if torch.compiler.is_compiling():
        return
    if _is_multi_rank_ddp(torch_compat.active_ddp_module()):
        raise UsageError(_DDP_ERROR_MESSAGE)


def _is_multi_rank_ddp(module: nn.Module | None) -> bool:
    if not isinstance(module, DistributedDataParallel):
        return False
    group = getattr(module, "process_group", None)  # a subclass may add children before it has one
    return group is not None and group.size() > 1
