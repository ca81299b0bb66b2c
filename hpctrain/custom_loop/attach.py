"""`hpctrain.attach` and `hpctrain.share`: data-parallel training in a custom training loop.

Neither the model nor the optimizer is replaced or wrapped. The parameters become views of one flat
vector, and hooks on them average the gradients over all ranks before `backward()` returns. Code
between `backward()` and the update, such as gradient clipping, behaves as it does in a single
process.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.utils.data import DataLoader

from hpctrain.custom_loop.core.dist_info import warn_about_idle_cores
from hpctrain.custom_loop.core.multi_optimizer import as_single_optimizer
from hpctrain.custom_loop.core.watchdog import SyncPoint
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.grad_sync.optimizer_step_checks import check_model_and_optimizer
from hpctrain.custom_loop.handles.attach_handle import GradSyncHandle
from hpctrain.custom_loop.handles.base_loop_handle import (
    communicator_or_world,
    finish_previous_training,
    get_training_services,
)
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.model.loop_exchange import (
    choose_exchange_config,
    warn_if_gradients_are_widened,
)
from hpctrain.custom_loop.model.rng import SameRngInOptimizerStep
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.models.sync_batchnorm import (
    TorchSyncBatchNorms,
    convert_to_sync_batchnorm,
    has_process_group,
)
from hpctrain.params.dtensor import is_dtensor, reshard_fsdp2_parameters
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
    scaler: GradScaler | None = None,
    warn_s: float = 60.0,
    abort_s: str | float | None = None,
) -> GradSyncHandle:
    """Average the model's gradients over all ranks in every backward pass, as DDP does. Collective.

    `attach` first copies the parameters, buffers and optimizer state of rank 0 to all other ranks.
    After each `loss.backward()`, every parameter's `.grad` contains the gradient averaged over all
    ranks. Every rank must run the same number of backward passes before each optimizer step. If
    some ranks have fewer samples than others, use the methods `GradSyncHandle.backward` and
    `GradSyncHandle.step`.

    If all ranks were seeded identically, `attach` gives each rank its own seed, so that dropout
    masks and noise differ between ranks. Random permutations remain identical on all ranks. The
    per-rank seeds stay in effect until you have called `join` on every handle.

    Args:
        model: Any module whose trainable parameters share one dtype and device. If you shard the
            model within each node with `fully_shard`, `attach` averages the gradients across the
            nodes.
        optimizer: The PyTorch optimizer that updates the model. You can also pass a list of
            optimizers if your loop calls `step()` on each of them in turn. Pass None if your loop
            updates the parameters manually. Without an optimizer, your loop must check the
            gradients for inf and NaN itself.
        exchange: The method that averages the gradients, such as `Dense()` or `Topk()` from
            `hpctrain.exchange`. You cannot use a variant that produces parameter updates instead of
            gradients. The default is `Dense()`, an uncompressed all-reduce. For a model on the CPU,
            the default all-reduce uses MPI, because MPI is faster than Horovod on CPUs. `Auto()`
            selects the method that runs fastest on your system. `Auto()` considers only methods
            that do not slow down convergence with your optimizer.
        comm: An hpctrain communicator that selects which ranks take part. By default, all ranks of
            the job take part.
        loss: Pass "mean" if your loss is averaged over the samples of a batch. Pass "sum" if your
            loss is summed over the samples, as in many VAEs. With `loss="sum"`, the gradients of
            the ranks are summed instead of averaged. A loss term that does not depend on the
            samples, such as a weight penalty, is then counted once per rank. If you attach several
            models, pass the same `loss` value for all of them.
        sync_batchnorm: Compute batch normalization statistics over the samples of all ranks, as a
            single process would. With `sync_batchnorm=True`, every rank must have at least one
            sample in every step.
        scaler: The loop's `torch.amp.GradScaler`. You need to pass the scaler only if you use
            gradient compression with error feedback, such as top-k.
        warn_s: If training makes no progress for this many seconds, hpctrain prints a warning that
            lists the ranks that are behind.
        abort_s: A timeout for detecting hangs, such as 1800 (seconds) or "30m". If no training step
            completes within the timeout, all ranks abort with exit code 71. By default, the
            timeouts are those of `track`.

    Returns:
        A `GradSyncHandle`, which has methods for uneven batches, checkpointing and communication
        between ranks.

    Raises:
        UsageError: The optimizer holds parameters that the model does not have.
        ConfigError: The parameter shapes differ between ranks, or different parameters are frozen
            on different ranks.
        BackendError: hpctrain cannot use the MPI launcher, or cannot use the communication library
            that the `exchange` method needs.
    """
    warn_s = parse_duration_arg("attach(warn_s=...)", warn_s)
    abort_s = parse_duration_arg("attach(abort_s=...)", abort_s)
    comm = finish_previous_training(comm)
    reshard_fsdp2_parameters(model)
    manual_updates = optimizer is None
    if optimizer is None:
        # A stand-in that changes nothing, because the hooks and checkpoints need an optimizer.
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
        from hpctrain.custom_loop.fsdp.attach_reducer import FsdpGradientReducer
        from hpctrain.custom_loop.fsdp.layout import build_fsdp_communicators

        layout = build_fsdp_communicators(model, comm)
    if layout is not None and sync_batchnorm:
        raise UsageError("sync_batchnorm=True does not support models sharded by fully_shard")
    if coordinator:
        _check_same_sharding(coordinator, is_sharded=layout is not None)
    record = CheckpointedModel(model, optimizer, scaler)
    with record.closed_on_error(), ExitStack() as on_error:
        if coordinator is None:
            peers = layout.replica_comm if layout else comm
            heartbeat = get_training_services(comm).heartbeat
            coordinator = BackwardCoordinator(peers, heartbeat, comm, sums_grads=loss == "sum")
            on_error.callback(coordinator.close, collective=False)
            warn_about_idle_cores(comm)
        hooks = record.hooks
        if layout is None:
            reducer = GradientReducer(model, optimizer, config, comm, coordinator, hooks)
        else:
            reducer = FsdpGradientReducer(model, layout, coordinator, optimizer, config, hooks)
        record.add_exchange(reducer)
        record.checkpoint_blockers.append(lambda: reducer.is_accumulating)
        record.pending_checks.append(reducer.poll_pending_grads)
        reducer.manual_updates = manual_updates
        reducer.broadcast_model_state(root=0)
        if sync_batchnorm:
            record.cleanup.callback(convert_to_sync_batchnorm(model, comm.duplicate(), coordinator))
        elif not has_process_group():  # with one, torch synchronizes its own layers
            record.sync_batchnorms = TorchSyncBatchNorms(model, comm)
            if record.sync_batchnorms.communicates:
                record.cleanup.callback(record.sync_batchnorms.convert(coordinator))
        if comm.rank == 0 and reducer.comm.size > 1:
            warn_if_gradients_are_widened(model, config)
        if comm.size > 1:
            SameRngInOptimizerStep(hooks)
        handle = GradSyncHandle(comm, record, coordinator, reducer)
        coordinator.reducers.append(reducer)
        on_error.pop_all()
    handle.watchdog.update_timeouts(warn_s, abort_s)
    return handle


def share(
    loader: DataLoader[Any], *, per_rank: bool = False, comm: Communicator | None = None
) -> DistributedLoader:
    """Return a loader that splits every batch of `loader` across the ranks. Collective.

    In each epoch, every sample goes to exactly one rank. The order of the samples does not depend
    on the number of ranks. If you use `hpctrain.attach` and a mean loss, each parameter update is
    the same as in single-process training. The updates also match when the last batch of an epoch
    is smaller than the others.

    Args:
        loader: The `DataLoader` that you would use for single-process training. Create the loader
            in the same way on all ranks. The loader may use worker processes. You can use any
            sampler except a `DistributedSampler`.
        per_rank: Treat the loader's batch size as the per-rank batch size, not the global one.
        comm: An hpctrain communicator that selects which ranks take part. By default, all ranks of
            the job take part.

    Returns:
        An iterable that yields this rank's part of each batch. The returned loader exposes the
        attributes of the original loader, such as `dataset`. The additional attribute `first_batch`
        holds the index of the batch at which iteration starts. `first_batch` is 0 unless the run
        has resumed in the middle of the current epoch.

    Raises:
        UsageError: The loader's batches cannot be split across the ranks. The error message tells
            you how to change the loader.
    """
    from hpctrain.custom_loop.loader.distributed import DistributedLoader

    comm = communicator_or_world(comm)

    def set_loss_weight(weight: float) -> None:
        coordinator = BackwardCoordinator.for_communicator(comm)
        if coordinator is not None:
            coordinator.loss_weight = weight
            coordinator.data_is_split = True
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


def _check_same_sharding(coordinator: BackwardCoordinator, *, is_sharded: bool) -> None:
    for reducer in coordinator.reducers:
        is_other_sharded = reducer.shard_comm is not None
        if is_other_sharded != is_sharded:
            raise UsageError("either all attached models must be sharded by fully_shard, or none")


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
        raise UsageError(
            "hpctrain.attach was called after sync.track, which saves only the models that are "
            "attached by then: attach all of them before it"
        )
    earlier_loss = "sum" if coordinator.sums_grads else "mean"
    if loss != earlier_loss:
        raise UsageError(
            f'this model has loss="{loss}", but an earlier one has loss="{earlier_loss}". One '
            "backward pass may reach both, so the losses must be all means or all sums: give "
            'every hpctrain.attach the same loss="mean" or loss="sum"'
        )
    attached = {id(p) for other in coordinator.reducers for p in other.user_model.parameters()}
    if attached & {id(p) for p in model.parameters()}:
        raise UsageError(
            "parameters of this model are attached already. Another optimizer of them needs no "
            "hpctrain.attach: step it, and give it to sync.track. Models that share layers are "
            "attached as one, nn.ModuleList([one, other])"
        )
