"""`hpctrain.track`: hpctrain in a script that keeps its DDP or FSDP setup.

hpctrain locks a run folder, writes checkpoints in the background, stops all ranks at the same step
before the time limit, and resumes with the next sample. Further arguments compress the gradients,
synchronize nodes only periodically, and measure the gradient diversity or adapt the batch size.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal

import torch.distributed as dist
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hpctrain import torch_compat
from hpctrain.config_base import Table
from hpctrain.custom_loop.core import multi_optimizer
from hpctrain.custom_loop.core.dist_info import format_launch_command, warn_about_idle_cores
from hpctrain.custom_loop.core.env_vars import NO_PROCESS_GROUP_TEXT
from hpctrain.custom_loop.core.method_arguments import (
    DdpMethods,
    RankGroups,
    separate_saved_objects,
)
from hpctrain.custom_loop.handles.base_loop_handle import (
    LoopHandle,
    finish_previous_training,
    get_training_services,
)
from hpctrain.custom_loop.model import checkpointed_model as model_registration
from hpctrain.custom_loop.model.checkpointed_model import find_grad_scaler
from hpctrain.errors import UsageError, warn_user
from hpctrain.params.dtensor import fsdp2_modules, reshard_fsdp2_parameters
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.batch import BatchConfig
    from hpctrain.custom_loop.batch_size.arguments import LrScaling
    from hpctrain.exchange import ExchangeConfig
    from hpctrain.sync import SyncConfig


def track(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    exchange: ExchangeConfig | None = None,
    sync: SyncConfig | Sequence[SyncConfig] | None = None,
    groups: RankGroups | None = None,
    batch: BatchConfig | None = None,
    lr_scaling: LrScaling | None = None,
    diversity: bool | Literal["euclidean", "optimizer"] | None = None,
    out: str | os.PathLike[str] | None = None,
    every: str | float = "10m",
    keep: int = 2,
    compact: bool = False,
    walltime: str | float | None = None,
    abort_s: str | float | None = None,
    ignore_warnings: Collection[str] | bool = False,
    comm: Communicator | None = None,
    **objects: Any,
) -> LoopHandle:
    """Make a script's training loop resumable, and enable optional training methods. Collective.

    If the run folder contains a checkpoint, `track` restores the training state from that
    checkpoint. You do not need to change how your loop iterates over the data loader. A resumed run
    continues with the first sample that the interrupted run had not yet used.

    Checkpoints also hold the variables that your loop changes, such as a best loss, a counter or a
    moving average of the weights.

    hpctrain seeds the data loader's worker processes anew for each batch. Random data augmentations
    therefore draw different random numbers with `track` than without `track`.

    Args:
        model: The model that your script trains. The model can be a plain module, a
            DistributedDataParallel wrapper, or a module sharded by `fully_shard`. If you already
            passed the model to `attach` or `reconcile`, `track` reuses the handle that they
            returned.
        optimizer: The optimizer of the model's parameters, or a list of optimizers.
        exchange: The method that replaces the gradient all-reduce of DDP, or that between the
            replicas of a model sharded by `fully_shard`. Pass an object from `hpctrain.exchange`,
            such as `Topk()` or `Dense(wire_dtype="int4")`.
        sync: The methods that periodically synchronize parameters between nodes, as in local SGD.
            Pass objects from `hpctrain.sync`, such as `[Average(every=8)]`. If you combine several
            synchronization methods, put the method that spans the fewest ranks first. With `sync`,
            gradients are by default summed only within each node. To sum gradients over a different
            set of ranks, set the `scope` of the `exchange` argument. A model that `fully_shard`
            has sharded within each node takes `sync` too.
        groups: How to divide the ranks into groups, for methods that set `scope="group"`, and for
            top-k and 4 bits, which are summed inside each group first. You can pass the same values
            as for the configuration key `topology.groups`, such as "auto", "nodes:2", "switch",
            "size:4" or lists of ranks. By default, the ranks of each node form one group.
        batch: A policy from `hpctrain.batch` that adapts the batch size during training, such as
            `Diversity(batch_max=2048)`. The batch size policy chooses the number of gradient
            accumulation steps for each optimizer step. With a batch size policy, call
            `optimizer.step()` only when `handle.update_due()` returns True.
        lr_scaling: How the learning rate is scaled when the `batch` policy changes the batch size:
            "none", "linear", "sqrt" or "adascale". The default is "sqrt" with `Diversity`, and with
            optimizers other than SGD. For SGD with another policy, the default is "adascale" if the
            policy uses the gradient noise, and "linear" otherwise.
        diversity: Pass True or "euclidean" to log the gradient diversity, which measures how much
            the gradients of individual samples differ. hpctrain then also logs the batch size that
            is predicted to train fastest. If you pass "optimizer", hpctrain applies the
            preconditioner of Adam or Muon to the gradients before measuring their diversity.
        out: The run folder. If the folder already contains a run, that run is resumed. If
            `hpctrain run --out` or `hpctrain submit` sets a run folder, the `out` argument is
            ignored. By default, `track` resumes the newest unfinished run in a folder named
            `runs/SCRIPT-NNN`. If there is no unfinished run, `track` creates a new folder. A
            relative path is resolved against the directory in which the script was started. A
            script continues only a run that it began with the same arguments, unless the variable
            HPCTRAIN_CONTINUE names that run.
        every: Time between two checkpoints, such as 600 (seconds) or "10m".
        keep: Number of checkpoints to keep.
        compact: True to save only the mean of the replicas and the sum of the residuals, so
            that checkpoints do not grow with the job. A resume is then not exact.
        walltime: A time limit, such as "4h", counted from the start of the process. The script
            writes a checkpoint and exits before the time limit. In a SLURM job, you can omit
            `walltime`, because hpctrain detects the job's time limit.
        abort_s: A timeout for detecting hangs, such as "30m". If no training step completes within
            the timeout, all ranks abort with exit code 71. If your script sets a timeout for its
            process group, it also covers every wait in hpctrain. Without either, PyTorch's default
            timeout counts from when the last rank has entered a collective.
        ignore_warnings: The categories of warnings to suppress. hpctrain normally warns about
            script state that would be lost when the run resumes. For example, pass ["scheduler"] if
            your script restores its learning rate scheduler itself. Pass True to suppress the
            warnings of all categories. For the list of warning categories, see
            docs/guides/training-scripts.md.
        comm: An hpctrain communicator that selects which ranks take part. By default, all ranks of
            the job take part.
        **objects: Additional objects to checkpoint, under names of your choice, such as
            `loader=loader, scheduler=scheduler`. You can pass any object that has `state_dict()`
            and `load_state_dict()`, such as a module, an optimizer, a scheduler or a GradScaler.
            You can also pass data loaders, wrappers around one data loader such as a prefetcher,
            random number generators, dictionaries, dataclasses and the state of a DDP
            communication hook.

    Returns:
        A `LoopHandle`, which has methods for resumable loops, metrics logging and communication
        between ranks.

    Raises:
        UsageError: One of the objects cannot be saved in a checkpoint, or another job is using the
            run folder. This error is also raised if the script runs on several ranks but has not
            initialized a process group. Requesting a training method that does not work with your
            script also raises a `UsageError`.
    """
    arguments = separate_saved_objects(objects, exchange=exchange, sync=sync, groups=groups)
    methods = DdpMethods.from_arguments(**arguments)
    combined = multi_optimizer.as_single_optimizer(optimizer)
    # Accelerate's optimizer wrapper holds the gradient accumulation state and the loss scaler.
    optimizers = multi_optimizer.unwrap_optimizers(combined)
    gradient_state = getattr(optimizers[0], "gradient_state", None)
    scaler = getattr(optimizers[0], "scaler", None) if gradient_state else None
    if scaler is not None and not any(value is scaler for value in objects.values()):
        objects["accelerate.scaler"] = scaler
    for index, member in enumerate(optimizers):
        chain = _optimizer_wrapper_chain(member)
        *wrappers, inner = (o for o in chain if not _is_accelerate_wrapper(o))
        if wrappers and hasattr(wrappers[0], "load_state_dict"):
            from hpctrain.custom_loop.resume.optimizer_state import OptimizerWrapperState

            objects[f"optimizer.wrapper.{index}"] = OptimizerWrapperState(wrappers[0], inner)
    if isinstance(batch, Table) and getattr(gradient_state, "num_steps", 1) > 1:
        raise UsageError(
            "batch= chooses how many batches an update accumulates, so leave Accelerate's "
            "gradient_accumulation_steps at 1, and give the policy the initial size: batch_global=N"
        )
    with open_loop_handle(
        model,
        combined,
        comm,
        lambda: not getattr(gradient_state, "sync_gradients", True),  # Accelerate is accumulating
        methods,
        find_grad_scaler(objects.values()),
    ) as handle:
        if methods and handle.rank == 0 and handle.size > 1:
            _warn_of_other_ddp_models(model, objects)
        handle.track(
            batch=batch,
            lr_scaling=lr_scaling,
            diversity=diversity,
            out=out,
            every=every,
            keep=keep,
            compact=compact,
            walltime=walltime,
            abort_s=abort_s,
            ignore_warnings=ignore_warnings,
            **objects,
        )
    return handle


@contextmanager
def open_loop_handle(
    model: nn.Module,
    optimizer: Optimizer,
    comm: Communicator | None,
    is_accumulating: Callable[[], bool],
    methods: DdpMethods | None = None,
    scaler: GradScaler | None = None,
) -> Iterator[LoopHandle]:
    """Yield the `LoopHandle` through which a model is checkpointed, creating it if needed.

    Without `methods`, a new handle leaves the gradients to the script, as with DDP. If the `with`
    block raises, a new handle is removed from the model again. Collective.

    Args:
        model: The model, possibly wrapped by DDP or `torch.compile`.
        optimizer: Its optimizer, possibly wrapped.
        comm: The communicator, or None for all launched ranks.
        is_accumulating: Returns True while a step is in progress, which delays checkpoints.
        methods: The exchange and the rules that take over DDP's all-reduce.
        scaler: The script's enabled `GradScaler`, if it has one.

    Raises:
        UsageError: The ranks have no process group, the optimizer belongs to another model, or the
            model cannot take the methods.
    """
    ranks = finish_previous_training(comm)
    inner = model_registration.unwrap_model(model)
    reshard_fsdp2_parameters(inner)
    for handle in get_training_services(ranks).handles:
        if model_registration.unwrap_model(handle.model.user_model) is inner:
            if methods:
                raise UsageError(
                    "hpctrain has this model already, so exchange= and sync= come too late. Give "
                    "them to the first call: hpctrain.attach, reconcile or track"
                )
            yield handle
            return
    has_sharded_replicas = bool(methods and fsdp2_modules(inner))
    if comm is None and not has_sharded_replicas:
        _check_process_group(ranks)
    optimizers = multi_optimizer.unwrap_optimizers(optimizer)
    members = [_optimizer_wrapper_chain(member)[-1] for member in optimizers]
    plain = multi_optimizer.as_single_optimizer(members)
    _check_optimizer_updates_model(inner, plain)
    ddp = model_registration.find_ddp_wrapper(model)
    if methods and methods.rules:
        _check_optimizers_are_local(optimizers)
    record = model_registration.CheckpointedModel(inner, plain, scaler, ddp)
    record.rule_configs = methods.rules if methods else ()
    record.is_confirmed_by_track = True
    with record.closed_on_error():
        record.checkpoint_blockers.append(is_accumulating)
        record.watch_unapplied_gradients()
        handle_class = LoopHandle
        if methods and has_sharded_replicas and methods.exchange is not None:
            from hpctrain.custom_loop.fsdp.setup import add_sharded_exchange

            add_sharded_exchange(record, methods, ranks)
        elif methods and has_sharded_replicas:
            from hpctrain.custom_loop.handles.ddp_handle import DdpReplicaHandle
            from hpctrain.custom_loop.handles.replica_setup import add_rules_without_ddp
            from hpctrain.params.fsdp_shards import FsdpShards

            methods.check_scaler(scaler)
            add_rules_without_ddp(record, FsdpShards(inner), methods.rules, methods.groups, ranks)
            handle_class = DdpReplicaHandle
        elif methods and _can_use_methods(inner, ddp, ranks):
            from hpctrain.custom_loop.ddp.setup import add_ddp_methods
            from hpctrain.custom_loop.handles.ddp_handle import DdpReplicaHandle

            add_ddp_methods(record, methods, ranks)
            handle_class = DdpReplicaHandle if methods.rules else LoopHandle
        if record.synchronizer:  # a wrapper, such as Lookahead, may keep a copy of the weights
            for member in optimizers:
                for link in _optimizer_wrapper_chain(member):
                    if hasattr(link, "param_groups") and not _is_accelerate_wrapper(link):
                        record.synchronizer.rules.guard.add_optimizer(link)
        handle = handle_class(ranks, record)
    try:
        handle.called_model = model
        warn_about_idle_cores(ranks)
        if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
            handle.watchdog.count_ddp_as_waiting()
        yield handle
    except BaseException:
        handle.abandon()
        raise


def _warn_of_other_ddp_models(model: nn.Module, objects: dict[str, Any]) -> None:
    """Warn of further DDP wrappers, which `exchange=` and `sync=` do not take over. Local."""
    own = model_registration.find_ddp_wrapper(model)
    for name, value in objects.items():
        members = value.values() if isinstance(value, dict) else [value]
        parts = (part for m in members if isinstance(m, nn.Module) for part in m.modules())
        if any(isinstance(part, DistributedDataParallel) and part is not own for part in parts):
            warn_user(
                f"warning: exchange= and sync= apply only to the first model, so DDP still "
                f"all-reduces the full gradients of {name} over all ranks in every step. To "
                "include it, put both networks into one module with one wrapper "
                "(find_unused_parameters=True), and give track both optimizers as a list"
            )


def _can_use_methods(model: nn.Module, ddp: nn.Module | None, comm: Communicator) -> bool:
    """Return True if the model has the DDP wrapper that `exchange=` and `sync=` need. Local.

    A single rank needs none, and gets a warning.

    Raises:
        UsageError: The model is sharded without FSDP2, or has no wrapper on several ranks.
    """
    if model_registration.is_sharded(model):
        raise UsageError(
            "exchange= and sync= do not support FSDP1 or tensor parallelism. Shard the model with "
            "fully_shard(model, mesh=hpctrain.node_mesh()), and hpctrain connects the nodes"
        )
    if comm.size == 1:
        warn_user("warning: exchange= and sync= do nothing on one rank")
    elif ddp is None:
        raise UsageError(
            "exchange= and sync= take over the all-reduce of DistributedDataParallel, and this "
            "model has no such wrapper. Give track the wrapper, not its `module`. Without DDP, use "
            "hpctrain.attach(model, optimizer, exchange=...) or hpctrain.reconcile"
        )
    return ddp is not None


def _check_optimizers_are_local(optimizers: Sequence[Any]) -> None:
    """Raise `UsageError` for an optimizer that mixes the parameters of all ranks itself. Local."""
    for wrapper in (link for member in optimizers for link in _optimizer_wrapper_chain(member)):
        if type(wrapper).__module__.startswith("torch.distributed.optim"):
            raise UsageError(
                f"{type(wrapper).__name__} cannot be used with sync=. It sends parameters between "
                "all ranks, so model copies that must train independently would overwrite each "
                "other. Use the plain optimizer, or exchange= alone"
            )


def _is_accelerate_wrapper(optimizer: Any) -> bool:
    """Return True for Accelerate's optimizer wrapper, whose only state is the loss scaler."""
    return type(optimizer).__module__.startswith("accelerate.")


def _optimizer_wrapper_chain(optimizer: Any) -> list[Any]:
    """Return an optimizer's wrappers, outermost first, and then the torch optimizer inside. Local.

    Raises:
        UsageError: The object is not a torch optimizer and does not wrap one.
    """
    if torch_compat.supports_step_hooks(optimizer):
        return [optimizer]
    members = [getattr(optimizer, "optimizer", None), *getattr(optimizer, "__dict__", {}).values()]
    inner = next((member for member in members if hasattr(member, "param_groups")), None)
    if inner is None:
        raise UsageError(
            f"the optimizer is a {type(optimizer).__name__}. Give track a torch.optim.Optimizer, "
            "a wrapper that has one as an attribute, or a list of these"
        )
    return [optimizer, *_optimizer_wrapper_chain(inner)]


def _check_process_group(comm: Communicator) -> None:
    """Check that torch.distributed or Horovod connects all launched ranks. Local.

    Raises:
        UsageError: Each rank would train alone. The message gives the right launch command.
    """
    ranks = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
    if comm.size not in (1, ranks) and "horovod.torch" not in sys.modules:
        raise UsageError(
            f"{comm.size} ranks have started, and torch.distributed joins {ranks}: "
            f"{NO_PROCESS_GROUP_TEXT}. Start the script with {format_launch_command(comm.size)}, "
            "and let it call torch.distributed.init_process_group() before hpctrain.track, or use "
            "hpctrain.attach. Accelerate does so on CPUs where ACCELERATE_USE_CPU=true is set"
        )


def _check_optimizer_updates_model(model: nn.Module, optimizer: Optimizer) -> None:
    """Check that the optimizer holds at least one of the model's parameters. Local.

    Raises:
        UsageError: It holds none, usually because the parameters were replaced after it was made.
    """
    param_ids = set(map(id, multi_optimizer.optimizer_params(optimizer)))
    if param_ids and param_ids.isdisjoint(map(id, model.parameters())):
        raise UsageError(
            "the optimizer holds none of the model's parameters, so its steps would change nothing."
            " Create the optimizer after any call that replaces the parameters, such as "
            "load_state_dict(..., assign=True). hpctrain.track restores checkpoints itself, so you "
            "can remove your own loading code. If it holds master weights, give the model's "
            "parameters to an optimizer that keeps the copies in its state"
        )
