"""Reports the memory that a run uses by component, and suggests settings that reduce it."""

from __future__ import annotations

import math
import resource
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from hpctrain.errors import BackendError
from hpctrain.params.frozen_base import find_frozen_base
from hpctrain.params.module_state import unwrapped_state_dict
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport.communicator import Communicator
from hpctrain.units import format_bytes

_NEARLY_FULL = 0.9
_MAX_QUOTED_CHARACTERS = 200


def memory_by_component(ctx: TrainingContext) -> dict[str, int]:
    """Return this rank's memory use in bytes for parameters, gradients, optimizer state and more.

    It counts the tensors that stay allocated between two training steps, so no activations.
    """
    states = ctx.state_dict()
    vector_bytes = ctx.flat.params_P.nbytes

    def state_bytes(name: str) -> int:
        return sum(placed.tensor.nbytes for placed in states[name].tensors.values())

    module = ctx.flat.module
    base = find_frozen_base(module)
    frozen = set(map(unwrapped_state_dict(module).__getitem__, base.omitted)) if base else set()
    return {
        "parameters": state_bytes("model") + sum(tensor.nbytes for tensor in frozen),
        "gradients": vector_bytes,
        "optimizer": state_bytes("optimiser"),
        "exchange": state_bytes("exchange"),
        "average": vector_bytes if ctx.config.train.average else 0,
    }


def peak_memory_bytes(device: torch.device) -> int:
    """Return the peak memory use of the GPU, or of this process on a CPU, in bytes."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024  # Linux reports KiB


def format_memory_report(ctx: TrainingContext, ranks: int | None = None) -> list[str]:
    """Return lines that break down the peak memory of a rank, with advice if it is tight.

    Call it after a step.

    Args:
        ctx: The run's components.
        ranks: The number of ranks that this one stands in for, when it estimates a larger job.
    """
    sizes = memory_by_component(ctx)
    peak_bytes = peak_memory_bytes(ctx.device)
    device = ctx.device
    replica_ranks = ranks or ctx.replicas.replica_comm.size
    if ranks and ctx.config.optimiser.sharded:
        # This process holds the whole optimizer state, of which each rank would hold a share.
        peak_bytes -= sizes["optimizer"] - sizes["optimizer"] // ranks
        sizes["optimizer"] //= ranks
    rest = max(0, peak_bytes - sum(sizes.values()))
    entries = [*sizes.items(), ("activations, batch, libraries", rest)]
    breakdown = ", ".join(f"{name} {format_bytes(size)}" for name, size in entries if size)
    placement = f"on each of {ranks} ranks" if ranks and ranks > 1 else "on rank 0"
    lines = [f"memory    at most {format_bytes(peak_bytes)} {placement}: {breakdown}"]
    if device.type == "cuda":
        capacity = torch.cuda.get_device_properties(device).total_memory
        lines[0] += f"; {device} has {format_bytes(capacity)}"
        if peak_bytes > _NEARLY_FULL * capacity:
            savings = "; ".join(suggest_memory_savings(ctx))
            return [*lines, f"          that is nearly all. To use less: {savings}"]
    saved_bytes = sizes["optimizer"] * (1 - 1 / replica_ranks)
    is_worthwhile = saved_bytes > peak_bytes / 20  # 5% of the peak
    if ctx.config.has_full_mean_gradient and ctx.optimizer.vectors and is_worthwhile:
        saving = format_bytes(saved_bytes)
        lines.append(f"          optimizer.sharded = true would save {saving} on each rank")
    return lines


def suggest_memory_savings(ctx: TrainingContext) -> list[str]:
    """Suggest configuration changes that would reduce memory use, such as smaller micro-batches.

    The changes that cost least come first.
    """
    run = ctx.config
    batch_per_rank = math.ceil(run.batch.batch_global / ctx.comm.size)
    micro_batch = run.batch.micro_for(ctx.comm.size) or batch_per_rank
    settings = []
    if run.evaluate.batch > micro_batch and not run.evaluate.has_default_batch:
        settings.append(f"evaluate.batch = {micro_batch}")
    if run.train.precision_on("cuda") != "bfloat16" and ctx.device.type == "cuda":
        settings.append('train.precision = "bfloat16"')
    if run.has_full_mean_gradient and ctx.replicas.replica_comm.size > 1 and ctx.optimizer.vectors:
        settings.append("optimizer.sharded = true")
    if micro_batch > 1:
        settings.append(
            f"batch.micro_batch = {micro_batch // 2} (the same update by gradient accumulation)"
        )
    if not run.train.recompute:
        settings.append("train.recompute = true (a third more time)")
    return [*settings, "a smaller model"]


@contextmanager
def explain_out_of_memory(comm: Communicator, ctx: TrainingContext | None = None) -> Iterator[None]:
    """Turn an out-of-memory error inside the block into one that says what to change.

    Without `ctx` the error is taken to have occurred while the run was being built.

    Raises:
        BackendError: The memory of the node or the GPU was exhausted.
    """
    try:
        yield
    except (torch.cuda.OutOfMemoryError, MemoryError, RuntimeError) as error:
        text = str(error) or type(error).__name__
        on_host = isinstance(error, MemoryError) or "DefaultCPUAllocator" in text
        if not on_host and not isinstance(error, torch.cuda.OutOfMemoryError):
            raise
        when = "before the first step"
        remedy = "fewer ranks on a node; a smaller model or dataset"
        if ctx:
            when = f"at step {ctx.clock.step}"
            remedy = "; ".join(suggest_memory_savings(ctx))
            remedy += ". --resume auto resumes from the last checkpoint"
        cause = text.splitlines()[0][:_MAX_QUOTED_CHARACTERS]
        raise BackendError(
            f"the memory of the {'node' if on_host else 'GPU'} does not suffice {when} (rank "
            f"{comm.rank} on {comm.topology.hosts[comm.rank]}): {cause} "
            f"What to do: {remedy}"
        ) from error
