"""Inspect a script's `DistributedDataParallel` wrapper, and rebuild its buckets on resume.

torch has no public interface for this; the private attributes are read through `torch_compat`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.errors import UsageError
from hpctrain.state import strip_wrapper_prefixes


def comm_hook_states(ddp: DistributedDataParallel) -> list[Any]:
    """Return the state objects of DDP's communication hooks, such as PowerSGD's. Local."""
    return [state for _, state in torch_compat.ddp_comm_hooks(ddp) if _can_hold_state(state)]


def _can_hold_state(value: Any) -> bool:
    has_attributes = hasattr(value, "__dict__") or hasattr(value, "__slots__")
    return not isinstance(value, dist.ProcessGroup) and (isinstance(value, dict) or has_attributes)


def replicated_parameter_names(ddp: DistributedDataParallel, world_size: int) -> list[str]:
    """Return the parameters that DDP keeps equal on all ranks, as "param.NAME". Local."""
    is_local_sgd = any(hasattr(state, "start_localSGD_iter") for state in comm_hook_states(ddp))
    if is_local_sgd or ddp.process_group.size() != world_size:
        return []
    names = [n for n, _ in ddp.module.named_parameters() if n not in ddp.parameters_to_ignore]
    return [f"param.{strip_wrapper_prefixes(name)}" for name in names]


def gradient_bucket_order(ddp: DistributedDataParallel) -> list[int]:
    """Return parameter indices in DDP's bucket order; [] before its bucket rebuild. Local.

    DDP rebuilds its buckets after the first step, in the order in which gradients arrived.
    """
    if ddp.static_graph or (buckets := torch_compat.get_ddp_buckets_if_rebuilt(ddp)) is None:
        return []
    indices = {id(parameter): index for index, parameter in enumerate(ddp.module.parameters())}
    return [indices[id(parameter)] for bucket in buckets for parameter in bucket.parameters()]


@torch.enable_grad()
def restore_bucket_order(ddp: DistributedDataParallel, order: Sequence[int]) -> None:
    """Make DDP rebuild its gradient buckets now, in the parameter order of a checkpoint.

    It does so with a backward pass of zeros that reaches the parameters in that order. A hook such
    as PowerSGD keeps its residuals by bucket, so they fit only the rebuilt buckets. Collective.
    """
    parameters = dict(enumerate(ddp.module.parameters()))
    reduced = {index for index, parameter in parameters.items() if _is_reduced_by_ddp(parameter)}
    if torch_compat.get_ddp_buckets_if_rebuilt(ddp) is not None or reduced != set(order):
        return
    ddp.reducer.prepare_for_forward()
    ddp.reducer.prepare_for_backward([])
    for index in order:
        (parameters[index].sum() * 0).backward()
    for index in order:
        parameters[index].grad = None
    torch_compat.rebuild_ddp_buckets(ddp)


def register_unfrozen_parameters(
    ddp: DistributedDataParallel, unfrozen: Collection[Tensor]
) -> None:
    """Make DDP average the gradients of parameters that were frozen when it was created. Local.

    A script that unfreezes layers wraps its model again, and a resumed script skips that line.

    Raises:
        UsageError: DDP cannot be rebuilt, because of a hook or a process group of its own.
    """
    module_ids = {id(parameter) for parameter in ddp.module.parameters()}
    if not any(id(parameter) in module_ids for parameter in unfrozen):
        return
    if torch_compat.ddp_comm_hooks(ddp) or ddp.process_group is not dist.group.WORLD:
        raise UsageError(
            "the loop had unfrozen parameters that this DistributedDataParallel does not average, "
            "and hpctrain cannot rebuild one with a hook or its own process group. On a resume, "
            "unfreeze them before the model is wrapped"
        )
    state = ddp.__getstate__()
    torch_compat.remove_ddp_hooks(ddp)
    ddp.__setstate__(state)


def _is_reduced_by_ddp(parameter: Tensor) -> bool:
    return parameter.requires_grad and not torch_compat.is_ignored_by_ddp(parameter)
