"""For people who keep their DDP or FSDP: `track(model, optimizer, loader=loader)` brings the rest.

Gradients go as the script sends them. hpctrain claims a run folder, saves beside the training,
stops in time on all ranks at the same step, and continues with the next sample.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from hpctrain import torch_compat
from hpctrain.custom_loop.dist_info import ddp_command
from hpctrain.custom_loop.env_vars import TRAINS_ALONE
from hpctrain.custom_loop.handle import Door, finish_joined, ranks_for, script_on
from hpctrain.custom_loop.multi_optimizer import each, together
from hpctrain.custom_loop.tracked_model import Model, ddp_of, unwrapped
from hpctrain.errors import UsageError, say
from hpctrain.models.dtensor import reshard
from hpctrain.trainer.cpu_affinity import find_cores
from hpctrain.transport.communicator import Communicator


def track(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    *,
    out: str | os.PathLike[str] | None = None,
    every: str | float = "10m",
    keep: int = 2,
    walltime: str | float | None = None,
    abort_s: str | float | None = None,
    ignore_warnings: Collection[str] | bool = False,
    comm: Communicator | None = None,
    **objects: Any,
) -> Door:
    """Collective. From now on the script saves, stops in time, and goes on where it was.

    The loop runs over its own `loader` as before, and is continued with the next sample. Worker
    processes are seeded for each batch, so that random transforms draw other numbers than without
    `track`; see `given_loader`.

    Args:
        model: As the script trains it, in DistributedDataParallel or `fully_shard` or not. One that
            is attached or reconciled already keeps its door.
        optimizer: Of its parameters, or a list of several.
        out: The run folder, where `hpctrain run` or `submit` names none; default: the newest
            unfinished runs/SCRIPT-NNN, or a new one. What it holds is continued. A relative path
            starts at the directory in which the script was started.
        every: Time between two saves, such as 600 or "10m".
        keep: How many checkpoints stay.
        walltime: Save and stop before so much time has passed since the start, as "4h". SLURM's own
            limit is known without it.
        abort_s: End the attempt with exit code 71 after so long without a step, such as "30m". By
            default a live rank may be late for any time, unless the script has given its process
            group a timeout.
        ignore_warnings: Categories of warnings about a resume to switch off, such as
            ["scheduler"] where the script restores its scheduler itself; True for all of them.
        **objects: By any name: the loader, schedulers, a GradScaler, further modules and
            optimizers, a DDP hook's state, random generators, dictionaries, dataclasses, and
            anything with `state_dict()` and `load_state_dict()`.
        comm: The ranks; default: all that the launcher started.

    Raises:
        UsageError: an object cannot be saved, another job has the folder, or the ranks do not train
            together.
    """
    given = together(optimizer)
    gathers = getattr(each(given)[0], "gradient_state", None)  # Accelerate's says if it accumulates
    scaler = getattr(each(given)[0], "scaler", None) if gathers else None  # Accelerate's own
    if scaler is not None and not any(one is scaler for one in objects.values()):
        objects["accelerate.scaler"] = scaler
    for index, member in enumerate(each(given)):
        *wrappers, inner = (one for one in _layers(member) if not _is_accelerates(one))
        if wrappers and hasattr(wrappers[0], "load_state_dict"):
            from hpctrain.custom_loop.resume.optimizer_state import OptimizerWrapper

            objects[f"optimizer.wrapper.{index}"] = OptimizerWrapper(wrappers[0], inner)
    door = tracked(model, given, comm, lambda: not getattr(gathers, "sync_gradients", True))
    door.track(
        out=out,
        every=every,
        keep=keep,
        walltime=walltime,
        abort_s=abort_s,
        ignore_warnings=ignore_warnings,
        **objects,
    )
    return door


def tracked(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    comm: Communicator | None,
    is_open: Callable[[], bool],
) -> Door:
    """Collective. The door of a model whose gradients are the script's own affair.

    It takes what `track` does; `is_open` says whether an update is under way, which must end before
    anything is saved.

    Raises:
        UsageError: the ranks do not train together, or the optimizer is of another model.
    """
    ranks = ranks_for(comm)
    finish_joined(ranks)
    inner = unwrapped(model)
    reshard(inner)
    doors = script_on(ranks).doors
    known = next((door for door in doors if unwrapped(door.model.given) is inner), None)
    if known is not None:
        return known
    if comm is None:
        _require_together(ranks)
    plain = together([*map(_plain, each(optimizer))])
    _require_trained(inner, plain)
    door = Door(ranks, Model(inner, plain, is_open, ddp_of(model)))
    if (remark := find_cores(ranks).remark) and ranks.rank == 0:
        say(remark)
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        door.watchdog.expect_ddp()
    return door


def _is_accelerates(optimizer: Any) -> bool:
    """Accelerate's wrapper has no state of its own but the loss scaler."""
    return type(optimizer).__module__.startswith("accelerate.")


def _plain(optimizer: Any) -> torch.optim.Optimizer:
    """Return the optimizer inside wrappers that take no hooks, such as Accelerate's. Local."""
    found: torch.optim.Optimizer = _layers(optimizer)[-1]
    return found


def _layers(optimizer: Any) -> list[Any]:
    """Return an optimizer and those inside it, outermost first. Local.

    Raises:
        UsageError: It is no optimizer of torch, and wraps none.
    """
    if torch_compat.has_step_hooks(optimizer):
        return [optimizer]
    members = [getattr(optimizer, "optimizer", None), *getattr(optimizer, "__dict__", {}).values()]
    inner = next((one for one in members if hasattr(one, "param_groups")), None)
    if inner is None:
        raise UsageError(
            f"the optimizer is a {type(optimizer).__name__}. Give track a torch.optim.Optimizer, "
            "a wrapper that has one as an attribute, or a list of these"
        )
    return [optimizer, *_layers(inner)]


def _require_together(comm: Communicator) -> None:
    """Refuse ranks of which each would train alone. Local.

    Raises:
        UsageError: says how such a script is started.
    """
    ranks = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
    if comm.size not in (1, ranks) and "horovod.torch" not in sys.modules:
        raise UsageError(
            f"{comm.size} ranks have started, and torch.distributed joins {ranks}: "
            f"{TRAINS_ALONE}. Start the script with {ddp_command(comm.size)}, and let it call "
            "torch.distributed.init_process_group() before hpctrain.track, or use hpctrain.attach. "
            "Accelerate does so on CPUs where ACCELERATE_USE_CPU=true is set"
        )


def _require_trained(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Refuse an optimizer whose steps leave the model as it is. Local.

    Raises:
        UsageError: says how a script comes there.
    """
    held = {id(p) for group in optimizer.param_groups for p in group["params"]}
    if held and held.isdisjoint(map(id, model.parameters())):
        raise UsageError(
            "the optimizer holds none of the model's parameters, so its steps would change nothing."
            " Make it from model.parameters() behind whatever replaces these, such as "
            "load_state_dict(..., assign=True) of a script that loads its own checkpoint: that is "
            "not needed with hpctrain.track"
        )
