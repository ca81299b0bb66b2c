"""Wraps every private name of torch that hpctrain uses, so that a torch upgrade touches one file.

tests/unit/top_level/test_torch_compat.py checks the behavior behind each name, and fails if
another module uses one. All functions are local. Private names of Lightning and Transformers stay
in `callbacks/`, beside the checks of their versions.
"""

from __future__ import annotations

import copy
import sys
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from operator import attrgetter
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils._pytree import tree_map_only as tree_map_only
from torch.utils.data._utils import worker
from torch.utils.data.dataloader import _BaseDataLoaderIter

# Autograd

tensor_version = attrgetter("_version")
"""Returns the counter that every in-place change of a tensor increments."""
saved_divisor = attrgetter("_saved_other")
"""Returns the divisor that the autograd node of a division has saved."""
_CAN_HOOK_RUNNING_NODE = torch.__version__ >= "2.5"
"""Older releases of torch skip a hook that is added while its node runs (PyTorch PR 134728)."""


def backward_pass_id() -> int | None:
    """Return autograd's id of the backward pass that is running, or None outside of backward."""
    task = torch._C._current_graph_task_id()
    return None if task == -1 else task


def current_autograd_node() -> Any:
    """Return the autograd node that is being executed, or None."""
    return torch._C._current_autograd_node()


def is_accumulating_gradient() -> bool:
    """Return True while autograd adds to a `.grad`, and calls the hooks that follow that."""
    return type(current_autograd_node()).__name__ == "AccumulateGrad"


def queue_backward_callback(callback: Callable[[], None]) -> None:
    """Run `callback` when the current backward pass has finished."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def queue_post_backward_callback(callback: Callable[[], None]) -> None:
    """Run `callback` once the outermost running backward pass has accumulated all gradients.

    Must be called from an autograd hook.
    """

    def end() -> None:
        node = current_autograd_node()
        if node is None:
            # Queue again to run last: fully_shard finalizes its gradients in such a callback.
            queue_backward_callback(callback)
            return
        # Only the inner pass of a reentrant activation checkpoint has ended: wait for the outer.

        def requeue(*_: object) -> None:
            for handle in handles:
                handle.remove()
            queue_post_backward_callback(callback)

        if _CAN_HOOK_RUNNING_NODE:
            handles = [node.register_hook(requeue)]
        else:  # the outer pass goes on with one of the node's successors
            successors = {successor for successor, _ in node.next_functions} - {None}
            handles = [successor.register_prehook(requeue) for successor in successors]

    queue_backward_callback(end)


def backward_root_tensors(frame: FrameType) -> tuple[Tensor, ...] | None:
    """Return the tensors that `backward()` was called on (usually the loss), from a stack frame.

    Returns None unless `frame` belongs to the function by which torch enters the autograd engine.
    """
    is_entry = frame.f_code.co_name == "_engine_run_backward"
    return tuple(frame.f_locals.get("t_outputs", ())) if is_entry else None


def is_sum_reduction(node: Any) -> bool:
    """Return True for the autograd node of a loss with `reduction="sum"`."""
    return getattr(node, "_saved_reduction", None) == 2  # at::Reduction::Sum


def autograd_node_output_shape(node: Any) -> tuple[int, ...]:
    """Return the shape of an autograd node's forward output, or () if torch does not expose it."""
    metadata = getattr(node, "_input_metadata", None)
    return tuple(metadata[0].shape) if metadata else ()


def in_torch_func_transform() -> bool:
    """Return True inside a transform of `torch.func`, such as `vmap` or `grad`."""
    return torch._C._functorch.peek_interpreter_stack() is not None


# Modules

BatchNormBase = _BatchNorm
SINGLE_SAMPLE_ERROR = "more than 1 value per channel"
"""Part of the ValueError with which batch normalization rejects a single sample."""
MODULE_CALL_CODE = nn.Module._call_impl.__code__
"""The code of the frame that is on the stack while any module's `forward` runs."""
COMPILE_WRAPPER_CHILD = "_orig_mod"
CHECKPOINT_WRAPPER_CHILD = "_checkpoint_wrapped_module"
"""The attributes under which `torch.compile` and `checkpoint_wrapper` hold the wrapped module."""
parameter_dict = attrgetter("_parameters")
"""Returns a module's own dictionary of parameters, including those that are None."""
buffer_dict = attrgetter("_buffers")
"""Returns a module's own dictionary of buffers, including those that are None."""
child_dict = attrgetter("_modules")
"""Returns a module's dictionary of children, without calling a wrapper's `__getattr__`."""
non_persistent_buffers = attrgetter("_non_persistent_buffers_set")
"""Returns the names of a module's buffers that `state_dict()` leaves out."""
forward_pre_hooks = attrgetter("_forward_pre_hooks")
"""Returns a module's forward pre-hooks by their id."""
pruned_tensor_name = attrgetter("_tensor_name")
"""Returns the name of the parameter that a hook of `torch.nn.utils.prune` masks."""


def check_batchnorm_input(layer: BatchNormBase, inputs: Tensor) -> None:
    """Raise ValueError if `inputs` has the wrong number of dimensions for the layer."""
    layer._check_input_dim(inputs)


# Tensors, compiler and devices


def sparse_indices_and_values(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and values of a sparse COO tensor without coalescing it."""
    return tensor._indices(), tensor._values()


def norm_of_each(tensors: list[Tensor]) -> list[Tensor]:
    """Return each tensor's Euclidean norm, for which a GPU needs only a few kernels in all."""
    return list(torch._foreach_norm(tensors))


def copy_each(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copy each source into its target, in one operation."""
    if targets:
        torch._foreach_copy_(targets, sources)


def multiply_each(tensors: list[Tensor], factor: float) -> None:
    """Multiply tensors in place, in one operation."""
    if tensors:
        torch._foreach_mul_(tensors, factor)


def zero_each(tensors: list[Tensor]) -> None:
    """Set tensors to zero, in one operation."""
    if tensors:
        torch._foreach_zero_(tensors)


def dtensor_local_shard(tensor: Any) -> Tensor:
    """Return this rank's shard of a DTensor without an autograd node; other tensors unchanged."""
    local: Tensor = getattr(tensor, "_local_tensor", tensor)
    return local


def set_dtensor_local_shard(tensor: Any, local: Tensor) -> None:
    """Make a DTensor wrap another tensor of the same shape as its shard on this rank."""
    tensor._local_tensor = local


def is_dynamo_imported() -> bool:
    """Return True if `torch.compile` may have been used. Loading the compiler takes seconds."""
    return "torch._dynamo" in sys.modules


def import_dynamo() -> None:
    """Load torch's compiler, as the first optimizer of a process does."""
    import torch._dynamo  # noqa: F401


def increase_recompile_limit(limit: int) -> None:
    """Let `torch.compile` keep at least `limit` specializations of one function."""
    import torch._dynamo

    torch._dynamo.config.cache_size_limit = max(limit, torch._dynamo.config.cache_size_limit)


def gpu_uuid_from_nvml(index: int) -> str | None:
    """Return a GPU's UUID from the driver, or None. Device properties lack it in torch 2.4."""
    try:
        uuids = torch.cuda._raw_device_uuid_nvml()
        return uuids[torch.cuda._get_nvml_device_index(index)] if uuids else None
    except (AttributeError, IndexError, OSError, RuntimeError):
        return None


# Optimizers

fused_adamw = torch._fused_adamw_
"""The kernel of `AdamW(fused=True)`, for tensors of one device and dtype. It counts no step."""


def supports_step_hooks(optimizer: object) -> bool:
    """Return True if step hooks can be registered on the optimizer.

    That is the case once `torch.optim.Optimizer.__init__` has run on it.
    """
    return hasattr(optimizer, "_optimizer_step_post_hooks")


def count_step_hooks(optimizer: torch.optim.Optimizer) -> int:
    """Return the number of hooks that are registered on this optimizer's step."""
    return len(optimizer._optimizer_step_pre_hooks) + len(optimizer._optimizer_step_post_hooks)


def can_skip_step_on_device(optimizer: object) -> bool:
    """Return True if the optimizer can skip a step with inf gradients without a host sync.

    Fused optimizers can: they check the `found_inf` tensor that GradScaler sets on the device.
    """
    return getattr(optimizer, "_step_supports_amp_scaling", False)


def has_lr_scheduler(optimizer: Any) -> bool:
    """Return True if a learning-rate scheduler has been created for the optimizer."""
    return hasattr(optimizer.step, "_wrapped_by_lr_sched")


def mark_optimizer_stepped(optimizer: Any) -> None:
    """Mark the optimizer as having stepped, to silence a warning of learning-rate schedulers.

    They otherwise warn that `lr_scheduler.step()` was called before `optimizer.step()`.
    """
    optimizer._opt_called = True


# Learning rate schedulers

_LENGTHS = ("T_max", "T_0", "total_steps", "total_iters", "total_size", "step_size")
SCHEDULE_SETTINGS = (*_LENGTHS, "milestones", "_milestones", "_schedule_phases", "step_ratio")
"""The attributes of torch's schedulers that depend on a schedule's length."""
SCHEDULE_PROGRESS = ("last_epoch", "_step_count", "_last_lr", "T_cur", "T_i")
"""The attributes of torch's schedulers that a step changes."""


def nested_schedulers(scheduler: Any) -> list[Any]:
    """Return a scheduler, followed by all that it holds at any depth."""
    members = getattr(scheduler, "_schedulers", ())
    return [scheduler, *(inner for member in members for inner in nested_schedulers(member))]


def active_schedulers(scheduler: Any) -> list[Any]:
    """Return the innermost schedulers that set the learning rate at a scheduler's present step."""
    members = getattr(scheduler, "_schedulers", ())
    if isinstance(scheduler, torch.optim.lr_scheduler.SequentialLR):
        members = [members[bisect_right(scheduler._milestones, scheduler.last_epoch)]]
    return [inner for member in members for inner in active_schedulers(member)] or [scheduler]


def restart_scheduler(scheduler: Any) -> None:
    """Put a scheduler at step 0, as its constructor does. Its optimizer has the initial rates."""
    for member in nested_schedulers(scheduler):
        if hasattr(member, "last_epoch"):  # a `ChainedScheduler` has none
            is_sequence = isinstance(member, torch.optim.lr_scheduler.SequentialLR)
            member.last_epoch = 0 if is_sequence else -1
        if hasattr(member, "T_i"):  # the period of warm restarts
            member.T_i = member.T_0
            member.T_cur = 0
    for member in active_schedulers(scheduler):
        member._initial_step()


def schedule_lengths(scheduler: Any) -> list[int]:
    """Return the length or period, in steps, of each of a scheduler's parallel parts.

    The length is 0 for a part that declares no length, such as a `LambdaLR`, and for a part that
    overrides torch's `get_lr` or `step`.
    """
    if isinstance(scheduler, torch.optim.lr_scheduler.SequentialLR):
        # The sequence ends with its last member, which begins at the last milestone.
        start = int(max(scheduler._milestones, default=0))
        last_lengths = schedule_lengths(scheduler._schedulers[-1])
        return [start + length if length else 0 for length in last_lengths]
    if isinstance(scheduler, torch.optim.lr_scheduler.ChainedScheduler):
        return [n for member in scheduler._schedulers for n in schedule_lengths(member)]
    methods = (type(scheduler).get_lr, type(scheduler).step)
    if not all(method.__module__.startswith("torch.") for method in methods):
        return [0]
    lengths = [getattr(scheduler, key, 0) for key in _LENGTHS]
    milestones = getattr(scheduler, "milestones", ())
    return [int(max(*lengths, *milestones))]


# DataLoader

LoaderIterator = _BaseDataLoaderIter
INDEX_SAMPLER = "_index_sampler"
GET_ITERATOR = "_get_iterator"
NEXT_INDEX = "_next_index"
"""Members that hpctrain overrides: the sampler that a loader iterates, the loader's method that
creates an iterator, and the iterator's method that draws the indices of the next batch."""
PERSISTENT_ITERATOR = "_iterator"
"""The attribute in which a loader with persistent workers keeps its iterator between epochs."""
index_sampler = attrgetter(INDEX_SAMPLER)
"""Returns the batch sampler of a loader or its iterator; the sampler if batching is off."""
iterator_dataset = attrgetter("_dataset")
"""Returns the dataset of a loader's iterator."""
iterator_workers = attrgetter("_num_workers")
"""Returns the number of worker processes of a loader's iterator."""
remaining_indices = attrgetter("_sampler_iter")
"""Returns the iterator over the index batches that a loader's iterator has yet to draw."""


def set_dataloader_worker_info(**fields: Any) -> None:
    """Make `torch.utils.data.get_worker_info()` return these fields in this process."""
    worker._worker_info = worker.WorkerInfo(**fields)


# torch.distributed


def rebuild_ddp_reducer(ddp: Any) -> None:
    """Make DDP average the parameters that are trainable now, without a communication hook."""
    # DDP builds a new reducer when it is unpickled.
    state = ddp.__getstate__() | {"_comm_hooks": []}
    ddp._remove_autograd_hooks()
    ddp.__setstate__(state)


def find_ddp_parameters(ddp: Any) -> set[Tensor]:
    """Return the parameters in DDP's buckets, which were trainable when it was created."""
    return {p for bucket in ddp.reducer._get_zeros_like_grad_buckets() for p in bucket.parameters()}


def active_ddp_module() -> Any:
    """Return the DistributedDataParallel whose forward pass is running, or None."""
    return nn.parallel.DistributedDataParallel._get_active_ddp_module()


def ddp_comm_hooks(module: nn.Module) -> list[tuple[Any, Any]]:
    """Return (hook, state) for each communication hook of a DDP; [] for other modules."""
    return list(getattr(module, "_comm_hooks", ()))


def set_ddp_process_group(ddp: Any, group: Any) -> None:
    """Make DDP broadcast buffers and agree on unused parameters within another group. Local."""
    ddp._update_process_group(group)


def ddp_option_that_bypasses_hooks(ddp: Any) -> str:
    """Return the DDP option with which a communication hook misses gradients, or "" if none."""
    options = {
        'torch._dynamo.config.optimize_ddp = "python_reducer"': "_use_python_reducer",
        "delay_all_reduce_named_params": "_delay_all_reduce_params",
        "skip_all_reduce_unused_params": "skip_all_reduce_unused_params",
    }
    return next((option for option, name in options.items() if getattr(ddp, name, False)), "")


def is_before_first_static_pass(ddp: nn.Module) -> bool:
    """Return True if a DDP has a static graph, and has not run a backward pass yet."""
    return bool(ddp.static_graph and not ddp._static_graph_delay_allreduce_enqueued)


def is_ignored_by_ddp(parameter: Tensor) -> bool:
    """Return True if the parameter was excluded from the all-reduce of DDP."""
    return hasattr(parameter, "_ddp_ignored")


def names_ignored_by_ddp(module: Any) -> list[str]:
    """Return the names of the module's parameters and buffers that DDP was told to ignore."""
    return list(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))


def get_ddp_buckets_if_rebuilt(ddp: Any) -> list[Any] | None:
    """Return DDP's gradient buckets in their final layout, or None if that is not known yet.

    DDP rebuilds its buckets once, after its first step.
    """
    return ddp.reducer._get_zeros_like_grad_buckets() if ddp._has_rebuilt_buckets else None


def rebuild_ddp_buckets(ddp: Any) -> bool:
    """Rebuild DDP's buckets in the order of its first backward pass, if that is due. Collective.

    Returns True if the buckets have their final layout.
    """
    if not ddp._has_rebuilt_buckets:
        ddp._has_rebuilt_buckets = ddp.reducer._rebuild_buckets()
    return bool(ddp._has_rebuilt_buckets)


def simulate_ddp_backward(ddp: Any, order: Sequence[int]) -> None:
    """Tell DDP that its parameters' gradients have arrived in this order. Collective.

    DDP all-reduces its buckets and sets `.grad`. Autograd never reaches the parameters, so none of
    their hooks runs.
    """

    def report_gradients(_: Tensor) -> None:
        for position in order:
            ddp.reducer._autograd_hook(position)

    ddp.reducer.prepare_for_forward()
    ddp.reducer.prepare_for_backward([])
    # DDP finishes in a callback of autograd, so a backward pass must be running.
    stand_in = torch.zeros((), device="cpu", requires_grad=True)
    stand_in.register_hook(report_gradients)
    with torch.enable_grad():
        torch.autograd.backward(stand_in.clone())


def default_store() -> Any:
    """Return the key-value store of torch.distributed's default process group."""
    return torch.distributed.distributed_c10d._get_default_store()


def process_group_timeouts(group: Any) -> set[timedelta]:
    """Return the timeouts of a torch.distributed process group's backends.

    Third-party backends that expose no timeout are skipped.
    """
    backends = [group._get_backend(device) for device in group._device_types]
    return {backend.options._timeout for backend in backends if hasattr(backend, "options")}


# FSDP2. A group holds the parameters that one reduce-scatter serves.

fsdp2_requires_all_reduce = attrgetter("all_reduce_grads")
"""Returns what `set_requires_all_reduce` or `set_requires_gradient_sync` has last told a group."""


def fsdp2_groups(units: Iterable[Any]) -> list[Any]:
    """Return the `FSDPParamGroup`s of modules to which `fully_shard` was applied."""
    groups: list[Any] = []
    for state in dict.fromkeys(unit._get_fsdp_state() for unit in units):
        has_several = hasattr(state, "_fsdp_param_groups")  # torch 2.6 has at most one
        groups += state._fsdp_param_groups if has_several else [state._fsdp_param_group]
    return [group for group in groups if group is not None]


def fsdp2_parameters(group: Any) -> list[nn.Parameter]:
    """Return a group's sharded parameters, in the order in which FSDP2 calls their hooks."""
    return [parameter.sharded_param for parameter in group.fsdp_params]


def fsdp2_offloads_to_cpu(group: Any) -> bool:
    """Return True if a group has a `CPUOffloadPolicy`."""
    return any(parameter.offload_to_cpu for parameter in group.fsdp_params)


def fsdp2_has_own_divisor(group: Any) -> bool:
    """Return True if the script has called `set_gradient_divide_factor` for a group."""
    return getattr(group, "gradient_divide_factor", None) is not None


@contextmanager
def fsdp2_without_all_reduce(group: Any) -> Iterator[None]:
    """Make a group average over its shards alone in a `with` block, as if it had no replicas.

    Its DTensors keep their mesh and their placements.
    """

    def use_mesh_info(info: Any) -> None:
        # FSDP2 compares the two to see whether it reshards to a smaller mesh after forward.
        if group.post_forward_mesh_info == group.mesh_info:
            group.post_forward_mesh_info = info
        group.mesh_info = info

    original = group.mesh_info
    alone = copy.copy(original)
    # The class decides whether FSDP2 all-reduces.
    alone.__class__ = sys.modules[type(original).__module__].FSDPMeshInfo
    use_mesh_info(alone)
    try:
        yield
    finally:
        use_mesh_info(original)


# Profiler


def is_profiler_enabled() -> bool:
    """Return True if one of torch's profilers is recording, in any thread."""
    return torch._C._autograd._profiler_enabled() or torch.autograd.profiler._is_profiler_enabled


def set_operations_observed(is_observed: bool) -> None:
    """Set whether a running profiler sees the operations of this thread."""
    torch._C._autograd._enable_record_function(is_observed)


def profiler_start_methods() -> list[tuple[type, str]]:
    """Return the class and the name of each method with which one of torch's profilers begins."""
    from torch.autograd import profiler, profiler_legacy

    others = (profiler.emit_nvtx, profiler.emit_itt, profiler_legacy.profile)
    return [(profiler.profile, "_prepare_trace"), *((cls, "__enter__") for cls in others)]


@contextmanager
def call_before_compiling(callback: Callable[[], None]) -> Iterator[None]:
    """Inside a `with` block, call a function whenever `torch.compile` is about to trace. Local."""
    from torch._dynamo.callback import callback_handler as handler

    def on_start(*_: object) -> None:
        callback()

    handler.register_start_callback(on_start)
    try:
        yield
    finally:
        # The callback may end the block while torch iterates over the old list.
        handler.start_callbacks = [each for each in handler.start_callbacks if each is not on_start]


def has_readable_values(value: object) -> bool:
    """Return True for a dense, local tensor that is not being traced or transformed. Local."""
    if not isinstance(value, Tensor) or value.layout != torch.strided:
        return False
    is_wrapper = hasattr(value, "__tensor_flatten__")  # such as a DTensor
    if is_wrapper or value.is_nested or value.is_meta or value.is_quantized:
        return False
    if torch._C._are_functorch_transforms_active() or torch._C._is_tracing():
        return False
    if torch._C._len_torch_dispatch_stack():  # selective checkpointing records every operation
        return False
    return not (value.is_cuda and torch.cuda.is_current_stream_capturing())


def has_onednn_bfloat16() -> bool:
    """Return True if oneDNN multiplies bfloat16 matrices on this CPU, if only by emulation."""
    is_built = torch.backends.mkldnn.is_available()
    return bool(is_built and torch.ops.mkldnn._is_mkldnn_bf16_supported())
