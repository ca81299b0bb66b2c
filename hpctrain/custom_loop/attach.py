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

from hpctrain.custom_loop.base_loop_handle import (
    communicator_or_world,
    finish_previous_training,
    get_training_services,
)
from hpctrain.custom_loop.dist_info import warn_about_idle_cores
from hpctrain.custom_loop.grad_sync.attach_handle import GradSyncHandle
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator, SyncPoint
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.grad_sync.loop_exchange import choose_exchange_config
from hpctrain.custom_loop.grad_sync.optimizer_step_checks import check_model_and_optimizer
from hpctrain.custom_loop.multi_optimizer import as_single_optimizer, unwrap_optimizers
from hpctrain.custom_loop.rng import SameRngInOptimizerStep
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.models.dtensor import is_dtensor, reshard_fsdp2_parameters
from hpctrain.transport.communicator import Communicator
from hpctrain.units import parse_duration_arg

if TYPE_CHECKING:
    from hpctrain.custom_loop.loader.distributed import DistributedLoader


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
) -> GradSyncHandle:
    """Average the model's gradients over all ranks in every backward pass, as DDP does. Collective.

    The call broadcasts rank 0's parameters, buffers and optimizer state. Afterwards
    `loss.backward()` leaves the mean over ranks in every `.grad`. Every rank must run the same
    number of backward passes before each update; see `GradSyncHandle.backward` and
    `GradSyncHandle.step` for ranks with fewer samples.

    If all ranks were seeded identically, each rank gets its own seed until `join` has been called
    for all models. The ranks then generate different dropout masks and noise, but still the same
    random permutations.

    Args:
        model: Any module whose trainable parameters share one dtype and device. A model that
            torch's `fully_shard` shards within a node is averaged between the nodes.
        optimizer: Any torch optimizer of the model's parameters, or a list of optimizers that the
            loop steps one after the other. Pass None if the loop updates the parameters manually.
            The loop must then check for inf and NaN gradients itself.
        exchange: The gradient exchange: a configuration from `hpctrain.exchange` that yields
            gradients, such as `Dense()` or `Topk()`. The default is `Dense()`, over MPI for a model
            on the CPU, because MPI is faster than Horovod there. `Auto()` picks the fastest method
            on this system among the methods that do not slow the convergence of this optimizer.
        comm: The hpctrain communicator of the participating ranks. The default is all ranks that
            the launcher started.
        loss: "mean", or "sum" if the loss is a sum over the samples, as in many VAEs. With "sum",
            gradients are summed over ranks, including the gradients of loss terms that do not
            depend on samples. All attached models must use the same value.
        sync_batchnorm: Compute batch normalization statistics over the samples of all ranks, as a
            single process would. Every rank then needs samples in every step.
        scaler: The loop's `torch.amp.GradScaler`. Only needed with an exchange that keeps an
            error-feedback residual, such as top-k.
        warn_s: Seconds without progress after which a warning names the late ranks.
        abort_s: Abort all ranks with exit code 71 after this long without a step, such as 1800 or
            "30m". By default there is no limit as long as a rank's process is alive.

    Returns:
        A `GradSyncHandle`, which provides weighted backward passes, collectives, checkpointing and
        `join`.

    Raises:
        UsageError: The optimizer holds parameters that the model does not have.
        ConfigError: The ranks' models differ in their shapes or in which parameters are frozen.
        BackendError: The launcher or the backend of the exchange cannot be used.
    """
    warn_s = parse_duration_arg("attach(warn_s=...)", warn_s)
    abort_s = parse_duration_arg("attach(abort_s=...)", abort_s)
    comm = finish_previous_training(comm)
    reshard_fsdp2_parameters(model)
    manual_updates = optimizer is None
    if optimizer is None:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    optimizer = as_single_optimizer(optimizer)
    check_model_and_optimizer(model, optimizer)
    coordinator = BackwardCoordinator.for_communicator(comm)
    _check_model_can_be_attached(model, coordinator, comm, loss)
    config = choose_exchange_config(model, optimizer, exchange)
    if config.scope != "world":
        raise UsageError(
            f'attach reduces over all ranks, but this exchange has scope "{config.scope}"; give '
            "attach the communicator of those ranks, or use hpctrain.track(..., sync=[...])"
        )
    layout = None
    if any(map(is_dtensor, model.parameters())):
        from hpctrain.custom_loop.grad_sync import fsdp

        layout = fsdp.build_fsdp_communicators(model, comm)
    if layout is not None and sync_batchnorm:
        raise UsageError("sync_batchnorm=True does not support models sharded by fully_shard")
    if coordinator is None:
        peers = layout.replica_comm if layout else comm
        heartbeat = get_training_services(comm).heartbeat
        coordinator = BackwardCoordinator(peers, heartbeat, comm, sums_grads=loss == "sum")
        warn_about_idle_cores(comm)
    elif any((other.shard_comm is None) != (layout is None) for other in coordinator.reducers):
        raise UsageError("either all attached models must be sharded by fully_shard, or none")
    scale = scaler.get_scale if scaler else None
    if layout is None:
        reducer = GradientReducer(model, optimizer, config, comm, coordinator, scale)
    else:
        reducer = fsdp.FsdpGradientReducer(model, layout, coordinator, optimizer, config, scale)
    reducer.manual_updates = manual_updates
    reducer.broadcast_model_state(0)
    coordinator.reducers.append(reducer)
    handle = GradSyncHandle(comm, coordinator, reducer)
    handle.watchdog.update_timeouts(warn_s, abort_s)
    if sync_batchnorm:
        from hpctrain.models.sync_batchnorm import convert_to_sync_batchnorm

        handle.cleanup.callback(convert_to_sync_batchnorm(model, comm.duplicate(), coordinator))
    if comm.size > 1:
        # Register these hooks after the handle's, which may raise before the RNG is swapped.
        for member in unwrap_optimizers(optimizer):
            handle.cleanup.callback(SameRngInOptimizerStep(member).remove_hooks)
    return handle


def share(
    loader: DataLoader[Any], *, per_rank: bool = False, comm: Communicator | None = None
) -> DistributedLoader:
    """Return a loader that splits every batch of `loader` across the ranks. Collective.

    Together the ranks see every sample once per epoch, in the same order at any world size. With
    `hpctrain.attach`, a loss that is a mean over the batch gives the same update as in a single
    process, even if the last batch is smaller.

    Args:
        loader: A `DataLoader` as for a single process, identical on all ranks. The loader may have
            worker processes and any sampler except a `DistributedSampler`.
        per_rank: Treat the loader's batch size as the per-rank batch size, not the global one.
        comm: The hpctrain communicator of the participating ranks. The default is all ranks that
            the launcher started.

    Returns:
        An iterable of this rank's part of every batch. Attributes such as `dataset` are forwarded
        to `loader`. The attribute `first_batch` is the index of the first batch that a loop
        receives, which is 0 except in a resumed epoch.

    Raises:
        UsageError: The loader's batches cannot be split. The message says what to change.
    """
    from hpctrain.custom_loop.loader.distributed import DistributedLoader

    comm = communicator_or_world(comm)

    def set_loss_weight(weight: float) -> None:
        coordinator = BackwardCoordinator.for_communicator(comm)
        if coordinator is not None:
            coordinator.loss_weight, coordinator.data_is_split = weight, True
            coordinator.is_padding_batch = weight == 0
        for handle in get_training_services(comm).handles:
            handle.has_samples = weight > 0
        if observer := get_training_services(comm).observer:
            observer.share = weight

    def on_epoch_start(training: bool) -> None:
        coordinator = BackwardCoordinator.for_communicator(comm)
        if coordinator is not None and training:
            coordinator.sync_ranks_at(SyncPoint.NEXT_BATCH)
        elif coordinator is not None:
            coordinator.is_padding_batch = False

    return DistributedLoader(loader, comm, set_loss_weight, on_epoch_start, per_rank=per_rank)


def _check_model_can_be_attached(
    model: nn.Module, coordinator: BackwardCoordinator | None, comm: Communicator, loss: str
) -> None:
    """Check that `hpctrain.attach` can set up gradient averaging for this model. Local.

    It cannot if the model is attached already, if checkpointing (`track`) has been started, or if
    its loss reduction ("mean" or "sum") differs from that of the models attached earlier.

    Raises:
        UsageError: The message says what to change.
    """
    if loss not in ("mean", "sum"):
        raise UsageError(f'attach(loss={loss!r}): must be "mean" or "sum" (over the samples)')
    if coordinator is None:
        return
    if get_training_services(comm).resume_manager:
        raise UsageError("sync.track saves the models that exist: attach all of them before it")
    if coordinator.sums_grads != (loss == "sum"):
        raise UsageError(
            "one backward pass may reach several attached models, so their losses are all means or "
            'all sums: give every hpctrain.attach the same loss="mean" or loss="sum"'
        )
    attached = {id(p) for other in coordinator.reducers for p in other.user_model.parameters()}
    if attached & {id(p) for p in model.parameters()}:
        raise UsageError(
            "parameters of this model are attached already. Another optimizer of them needs no "
            "hpctrain.attach: step it, and give it to sync.track. Models that share layers are "
            "attached as one, nn.ModuleList([one, other])"
        )
