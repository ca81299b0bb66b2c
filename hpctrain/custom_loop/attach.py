"""For people who own their loop: `attach(model, optimizer)` and `share(loader)`.

Nothing of the optimiser or the model is replaced or wrapped: parameters become views of one flat
vector, and hooks on them average the gradients over all ranks before `backward()` returns. Whatever
a loop does between that and the update means what it means in one process.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import nn
from torch.utils.data import DataLoader

from hpctrain.custom_loop.grad_sync.backward_hooks import RUNNING, At, Passes, passes_over
from hpctrain.custom_loop.grad_sync.handle import Attached
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.grad_sync.step_checks import require_own
from hpctrain.custom_loop.handle import finish_joined, ranks_for, script_on
from hpctrain.custom_loop.multi_optimizer import each, together
from hpctrain.custom_loop.rng import EqualSteps
from hpctrain.errors import UsageError, say
from hpctrain.exchange import Auto, Dense, ExchangeConfig
from hpctrain.models.dtensor import is_spread, reshard
from hpctrain.trainer.cpu_affinity import find_cores
from hpctrain.transport.communicator import Communicator
from hpctrain.units import argument_seconds

if TYPE_CHECKING:
    from hpctrain.custom_loop.loader.distributed import SharedLoader


def attach(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None = None,
    exchange: ExchangeConfig | None = None,
    comm: Communicator | None = None,
    *,
    loss: Literal["mean", "sum"] = "mean",
    sync_batchnorm: bool = False,
    scaler: Any = None,
    warn_s: float = 60.0,
    abort_s: str | float | None = None,
) -> Attached:
    """Collective. From now on average gradients over all ranks.

    On entry every rank takes rank 0's parameters, buffers and optimiser state. Afterwards
    `loss.backward()` leaves in every `.grad` the mean over ranks, and every rank makes the same
    number of backward passes before each update; see `Attached.backward` and `Attached.step` for
    ranks with fewer samples. Until the last model's `join` ranks that were seeded alike draw
    different masks and noise, and the same permutations; see `apart`.

    Args:
        model: Any module; its trainable parameters share one dtype and device. One that torch's
            `fully_shard` spreads over the ranks of a node is averaged between the nodes.
        optimizer: Any torch optimiser over those parameters, or a list of several, which the loop
            steps one after the other; None where it changes them by hand, and so itself sees to it
            that no inf or NaN reaches them.
        exchange: A table of hpctrain.exchange, such as `Dense(...)`, that gives gradients;
            default: Dense(), over MPI where the model is on the CPU: faster there than Horovod.
            `Auto()` takes what is fastest here of what trains this optimizer in as many steps.
        comm: The ranks; default: all that the launcher started.
        loss: "sum" where it is a sum over the samples, as a VAE's often is: gradients are then
            added up, not averaged, also those of terms that have no samples. The same for all
            attached models.
        sync_batchnorm: Whether batch normalisation sees the samples of all ranks, as in one
            process; every rank then needs samples in every step.
        scaler: The loop's `torch.amp.GradScaler`; needed only with an exchange that holds gradients
            back for later steps, such as top-k.
        warn_s: Ranks that others wait for are named after so many seconds.
        abort_s: End the attempt with exit code 71 after so long without a step, such as 1800 or
            "30m". By default a live rank may be late for any time.

    Raises:
        UsageError: the optimiser holds parameters that the model does not have.
        ConfigError: the ranks' models differ in shapes, or in what is frozen.
        BackendError: the launcher or the exchange's backend does not fit.
    """
    warn_s = argument_seconds("attach(warn_s=...)", warn_s)
    abort_s = argument_seconds("attach(abort_s=...)", abort_s)
    comm = ranks_for(comm)
    finish_joined(comm)
    reshard(model)
    by_hand = optimizer is None
    if optimizer is None:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    optimizer = together(optimizer)
    require_own(model, optimizer)
    passes = passes_over(comm)
    _require_new(model, passes, comm, loss)
    config = _exchange_for(model, optimizer, exchange)
    spread = None
    if any(map(is_spread, model.parameters())):
        from hpctrain.custom_loop.grad_sync.fsdp import ShardedModel, over_ranks

        spread = over_ranks(model, comm)
    if spread is not None and sync_batchnorm:
        raise UsageError("sync_batchnorm=True is for models that every rank holds as a whole")
    if passes is None:
        peers = spread.across if spread else comm
        passes = Passes(peers, script_on(comm).beat, comm, sums=loss == "sum")
        RUNNING.append((comm, passes))
        if (remark := find_cores(comm).remark) and comm.rank == 0:
            say(remark)
    elif any((other.inside is None) != (spread is None) for other in passes.models):
        raise UsageError("either all attached models are spread by fully_shard, or none")
    scale = scaler.get_scale if scaler else None
    attached = (
        AttachedModel(model, optimizer, config, comm, passes.on_gradient, passes.counts_here, scale)
        if spread is None
        else ShardedModel(model, spread, passes, optimizer, config, scale)
    )
    attached.by_hand = by_hand
    attached.take_from(0)
    passes.models.append(attached)
    found = Attached(comm, passes, attached)
    found.watchdog.set_limits(warn_s, abort_s)
    if sync_batchnorm:
        from hpctrain.models.sync_batchnorm import sync_batch_norms

        found.undo.callback(sync_batch_norms(model, comm.duplicate(), passes))
    if comm.size > 1:
        for one in each(optimizer):
            found.undo.callback(EqualSteps(one).remove)  # after its hooks, which may refuse a step
    return found


def share(
    loader: DataLoader[Any], *, per_rank: bool = False, comm: Communicator | None = None
) -> SharedLoader:
    """Collective. Divide the loader's batches over the ranks.

    All ranks together take every sample once in a pass, in the same order on any number of ranks.
    With `hpctrain.attach` a loss that is a mean over the batch gives the same update as in one
    process, also where the last batch is smaller.

    Args:
        loader: As for one process, with worker processes and samplers of any kind; equal on all
            ranks.
        per_rank: The loader's batch size is that of each rank, instead of that of all together.
        comm: The ranks; default: all that the launcher started.

    Raises:
        UsageError: its batches cannot be divided; with what to do.
    """
    from hpctrain.custom_loop.loader.distributed import SharedLoader

    comm = ranks_for(comm)

    def weigh(factor: float) -> None:
        passes = passes_over(comm)
        if passes is not None:
            passes.factor, passes.divided = factor, True
            passes.in_step_only = factor == 0
        for door in script_on(comm).doors:
            door.has_samples = factor > 0

    def begin(trains: bool) -> None:
        passes = passes_over(comm)
        if passes is not None and trains:
            passes.meet(At.NEXT)
        elif passes is not None:
            passes.in_step_only = False

    return SharedLoader(loader, comm, per_rank=per_rank, weigh=weigh, begin=begin)


def _exchange_for(
    model: nn.Module, optimizer: torch.optim.Optimizer, given: ExchangeConfig | None
) -> ExchangeConfig:
    """Local. The exchange that was given, or the default one.

    Raises:
        UsageError: it does not give this optimizer the gradients it needs; with what to do.
    """
    on_host = all(parameter.device.type == "cpu" for parameter in model.parameters())
    config = given or Dense(dense_backend="mpi" if on_host else "auto")
    if isinstance(config, Auto):
        names = {type(one).__name__ for one in each(optimizer)}
        try:
            config = config.for_loop(max(names - {"SGD"}, default="SGD"))
        except ValueError as error:
            raise UsageError(str(error)) from None
    if config.scope != "world":
        raise UsageError(
            f'attach sums over all its ranks, and this exchange has scope "{config.scope}"; give '
            "attach the communicator of those ranks, or use [[sync]] in hpctrain train"
        )
    if any(isinstance(one, torch.optim.LBFGS) for one in each(optimizer)) and not config.exact:
        raise UsageError(
            "LBFGS compares the gradients of several points with each other, and the exchange "
            f'"{config.kind}" changes them or leaves a part for later: take Dense(), or an '
            "optimizer that uses each gradient once, such as AdamW"
        )
    if config.gives == "update":
        raise UsageError(
            'the loop\'s own optimizer makes the update, and this exchange gives "update"; give it '
            'gives = "gradient"'
        )
    return config


def _require_new(model: nn.Module, passes: Passes | None, comm: Communicator, loss: str) -> None:
    """Refuse a model that comes too late, or twice, or with another kind of loss. Local.

    Raises:
        UsageError: with what to do.
    """
    if loss not in ("mean", "sum"):
        raise UsageError(f'attach(loss={loss!r}): over the samples it is a "mean" or a "sum"')
    if passes is None:
        return
    if script_on(comm).tracking:
        raise UsageError("sync.track saves the models that are there: attach all of them before it")
    if passes.sums != (loss == "sum"):
        raise UsageError(
            "one backward pass may reach several attached models, so their losses are all means or "
            'all sums: give every hpctrain.attach the same loss="mean" or loss="sum"'
        )
    attached = {id(p) for other in passes.models for p in other.given.parameters()}
    if attached & {id(p) for p in model.parameters()}:
        raise UsageError(
            "parameters of this model are attached already. Another optimizer of them needs no "
            "hpctrain.attach: step it, and give it to sync.track. Models that share layers are "
            "attached as one, nn.ModuleList([one, other])"
        )
