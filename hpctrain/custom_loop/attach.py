"""`hpctrain.attach` and `hpctrain.share`: data-parallel training in a custom training loop.

Neither the model nor the optimizer is replaced or wrapped. The parameters become views of one flat
vector, and hooks on them average the gradients over all ranks before `backward()` returns. Code
between `backward()` and the update, such as gradient clipping, behaves as it does in a single
process.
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
from hpctrain.custom_loop.handle import finish_joined, ranks_for, script_on, warn_about_cores
from hpctrain.custom_loop.multi_optimizer import each, together
from hpctrain.custom_loop.rng import EqualSteps
from hpctrain.errors import UsageError
from hpctrain.exchange import Auto, Dense, ExchangeConfig
from hpctrain.models.dtensor import is_spread, reshard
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
    """Average the model's gradients over all ranks in every backward pass, as DDP does. Collective.

    The call broadcasts rank 0's parameters, buffers and optimizer state. Afterwards
    `loss.backward()` leaves the mean over ranks in every `.grad`. Every rank must run the same
    number of backward passes before each update; see `GradSyncHandle.backward` and
    `GradSyncHandle.step` for ranks with fewer samples.

    Ranks that were seeded identically are reseeded until the last model's `join`. They then draw
    different dropout masks and noise, but still the same permutations; see
    `hpctrain.custom_loop.rng`.

    Args:
        model: Any module whose trainable parameters share one dtype and device. A model that
            torch's `fully_shard` shards within a node is averaged between the nodes.
        optimizer: Any torch optimizer over those parameters, or a list of optimizers that the loop
            steps one after the other. Pass None if the loop updates the parameters manually; it
            must then keep inf and NaN out of them itself.
        exchange: The gradient exchange: a configuration from `hpctrain.exchange` that yields
            gradients, such as `Dense()` or `Topk()`. The default is `Dense()`, over MPI for a model
            on the CPU, where that is faster than Horovod. `Auto()` picks the fastest exchange on
            this system among those with which this optimizer needs no additional steps.
        comm: The communicator. Default: all ranks that the launcher started.
        loss: "mean", or "sum" if the loss is a sum over the samples, as a VAE's often is. Gradients
            are then summed over ranks, including those of terms that do not depend on samples. All
            attached models must use the same value.
        sync_batchnorm: Compute batch normalization statistics over the samples of all ranks, as a
            single process would. Every rank then needs samples in every step.
        scaler: The loop's `torch.amp.GradScaler`. Only needed with an exchange that keeps an
            error-feedback residual, such as top-k.
        warn_s: Seconds without progress after which a warning names the late ranks.
        abort_s: Abort all ranks with exit code 71 after this long without a step, such as 1800 or
            "30m". By default there is no limit as long as a rank's process is alive.

    Returns:
        The handle for weighted backward passes, collectives, checkpointing and `join`.

    Raises:
        UsageError: The optimizer holds parameters that the model does not have.
        ConfigError: The ranks' models differ in their shapes or in which parameters are frozen.
        BackendError: The launcher or the backend of the exchange cannot be used.
    """
    warn_s = argument_seconds("attach(warn_s=...)", warn_s)
    abort_s = argument_seconds("attach(abort_s=...)", abort_s)
    comm = finish_joined(comm)
    reshard(model)
    manual_updates = optimizer is None
    if optimizer is None:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    optimizer = together(optimizer)
    require_own(model, optimizer)
    coordinator = passes_over(comm)
    _require_new(model, coordinator, comm, loss)
    config = _exchange_for(model, optimizer, exchange)
    layout = None
    if any(map(is_spread, model.parameters())):
        from hpctrain.custom_loop.grad_sync.fsdp import ShardedModel, over_ranks

        layout = over_ranks(model, comm)
    if layout is not None and sync_batchnorm:
        raise UsageError("sync_batchnorm=True does not support models sharded by fully_shard")
    if coordinator is None:
        peers = layout.across if layout else comm
        coordinator = Passes(peers, script_on(comm).beat, comm, sums=loss == "sum")
        RUNNING.append((comm, coordinator))
        warn_about_cores(comm)
    elif any((other.inside is None) != (layout is None) for other in coordinator.models):
        raise UsageError("either all attached models must be sharded by fully_shard, or none")
    scale = scaler.get_scale if scaler else None
    reducer = (
        AttachedModel(model, optimizer, config, comm, coordinator, scale)
        if layout is None
        else ShardedModel(model, layout, coordinator, optimizer, config, scale)
    )
    reducer.by_hand = manual_updates
    reducer.take_from(0)
    coordinator.models.append(reducer)
    handle = Attached(comm, coordinator, reducer)
    handle.watchdog.set_limits(warn_s, abort_s)
    if sync_batchnorm:
        from hpctrain.models.sync_batchnorm import sync_batch_norms

        handle.undo.callback(sync_batch_norms(model, comm.duplicate(), coordinator))
    if comm.size > 1:
        # Register these hooks after the handle's, which may raise before the RNG is swapped.
        for member in each(optimizer):
            handle.undo.callback(EqualSteps(member).remove)
    return handle


def share(
    loader: DataLoader[Any], *, per_rank: bool = False, comm: Communicator | None = None
) -> SharedLoader:
    """Return a loader that splits every batch of `loader` across the ranks. Collective.

    Together the ranks see every sample once per epoch, in the same order at any world size. With
    `hpctrain.attach`, a loss that is a mean over the batch gives the same update as in a single
    process, even if the last batch is smaller.

    Args:
        loader: A `DataLoader` as for a single process, identical on all ranks. It may have worker
            processes and any sampler except a `DistributedSampler`.
        per_rank: Treat the loader's batch size as the per-rank batch size, not the global one.
        comm: The communicator. Default: all ranks that the launcher started.

    Returns:
        An iterable of this rank's part of every batch. Other attributes, such as `dataset`, are
        those of `loader`.

    Raises:
        UsageError: The loader's batches cannot be split. The message says what to change.
    """
    from hpctrain.custom_loop.loader.distributed import SharedLoader

    comm = ranks_for(comm)

    def set_loss_weight(weight: float) -> None:
        coordinator = passes_over(comm)
        if coordinator is not None:
            coordinator.factor, coordinator.divided = weight, True
            coordinator.in_step_only = weight == 0
        for handle in script_on(comm).doors:
            handle.has_samples = weight > 0

    def on_epoch_start(training: bool) -> None:
        coordinator = passes_over(comm)
        if coordinator is not None and training:
            coordinator.meet(At.NEXT)
        elif coordinator is not None:
            coordinator.in_step_only = False

    return SharedLoader(
        loader, comm, per_rank=per_rank, weigh=set_loss_weight, begin=on_epoch_start
    )


def _exchange_for(
    model: nn.Module, optimizer: torch.optim.Optimizer, requested: ExchangeConfig | None
) -> ExchangeConfig:
    """Return the requested gradient exchange configuration, or the default one. Local.

    Raises:
        UsageError: The exchange cannot give this optimizer the gradients that it needs.
    """
    on_host = all(parameter.device.type == "cpu" for parameter in model.parameters())
    config = requested or Dense(dense_backend="mpi" if on_host else "auto")
    if isinstance(config, Auto):
        names = {type(member).__name__ for member in each(optimizer)}
        try:
            config = config.for_loop(max(names - {"SGD"}, default="SGD"))
        except ValueError as error:
            raise UsageError(str(error)) from None
    if config.scope != "world":
        raise UsageError(
            f'attach reduces over all ranks, but this exchange has scope "{config.scope}"; give '
            "attach the communicator of those ranks, or use [[sync]] in hpctrain train"
        )
    if (
        any(isinstance(member, torch.optim.LBFGS) for member in each(optimizer))
        and not config.exact
    ):
        raise UsageError(
            "LBFGS compares the gradients of several points with each other, and the exchange "
            f'"{config.kind}" compresses or delays them: take Dense(), or an '
            "optimizer that uses each gradient once, such as AdamW"
        )
    if config.gives == "update":
        raise UsageError(
            'the script\'s optimizer applies the update, but this exchange gives "update"; give it '
            'gives = "gradient"'
        )
    return config


def _require_new(
    model: nn.Module, coordinator: Passes | None, comm: Communicator, loss: str
) -> None:
    """Reject a model that is attached twice, after `track`, or with another loss reduction. Local.

    Raises:
        UsageError: The message says what to change.
    """
    if loss not in ("mean", "sum"):
        raise UsageError(f'attach(loss={loss!r}): must be "mean" or "sum" (over the samples)')
    if coordinator is None:
        return
    if script_on(comm).tracking:
        raise UsageError("attach all models before sync.track, which checkpoints only those")
    if coordinator.sums != (loss == "sum"):
        raise UsageError(
            "one backward pass may reach several attached models, so their losses are all means or "
            'all sums: give every hpctrain.attach the same loss="mean" or loss="sum"'
        )
    attached = {id(p) for other in coordinator.models for p in other.given.parameters()}
    if attached & {id(p) for p in model.parameters()}:
        raise UsageError(
            "parameters of this model are attached already. Another optimizer of them needs no "
            "hpctrain.attach: step it, and give it to sync.track. Models that share layers are "
            "attached as one, nn.ModuleList([one, other])"
        )
