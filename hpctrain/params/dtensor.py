"""Helpers for sharded tensors (`DTensor`, as in FSDP2): local shards and their checkpoint form."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.errors import UsageError
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange


def is_dtensor(tensor: Any) -> bool:
    """Return True if the tensor is a `DTensor`, without importing that class."""
    return hasattr(tensor, "to_local")


def fsdp2_modules(module: nn.Module) -> list[nn.Module]:
    """Return all parts of a model to which `fully_shard` was applied."""
    # If the script has not imported FSDP, this is the empty tuple, of which nothing is an instance.
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [part for part in module.modules() if isinstance(part, kind)]


@contextmanager
def skipping_hsdp_all_reduce(module: nn.Module) -> Iterator[None]:
    """Let an FSDP2 model accumulate gradient shards within each replica, inside a `with` block."""
    units: list[Any] = fsdp2_modules(module)
    for unit in units:
        unit.set_requires_all_reduce(False, recurse=False)
    try:
        yield
    finally:
        for unit in units:
            unit.set_requires_all_reduce(True, recurse=False)


def reshard_fsdp2_parameters(module: nn.Module) -> None:
    """Make FSDP2 free its gathered parameters and register the shards again.

    They stay gathered after a forward pass without backward, and the next pass would reuse them.
    """
    if not uses_fsdp1(module):
        module.state_dict()  # its hooks reshard, even in a submodule of the FSDP2 root


def uses_fsdp1(module: nn.Module) -> bool:
    """Return whether any part of the module is a `FullyShardedDataParallel`."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    wrapper = fsdp.FullyShardedDataParallel if fsdp else None
    return wrapper is not None and any(isinstance(part, wrapper) for part in module.modules())


def local_shard(tensor: Any) -> Tensor:
    """Return this rank's shard of a `DTensor`, or a plain tensor, detached and not copied."""
    local: Tensor = tensor.detach()
    return local.to_local() if is_dtensor(local) else local  # type: ignore[attr-defined] # DTensor


def shard_addresses(tensors: Sequence[Tensor]) -> list[int]:
    """Return the address of each tensor's `local_shard`, without a tensor operation."""
    classes = set(map(type, tensors))  # checking each class once is faster; runs every step
    if any(map(is_dtensor, classes)):
        tensors = list(map(torch_compat.dtensor_local_shard, tensors))
    return list(map(Tensor.data_ptr, tensors))


def shard_mesh_coordinates(tensor: Any) -> list[int]:
    """Return this rank's index along each mesh dimension over which a `DTensor` is sharded."""
    mesh = tensor.device_mesh
    return [mesh.get_local_rank(dim) for dim, p in enumerate(tensor.placements) if _is_sharded(p)]


def _is_sharded(placement: Any) -> bool:
    """Return True for a sharding placement, including `_StridedShard`, which is not a `Shard`.

    Torch uses `_StridedShard` for tensor parallelism below FSDP2.
    """
    return not (placement.is_replicate() or placement.is_partial())


def shard_for_checkpoint(tensor: Any) -> Placed:
    """Prepare this rank's shard of a `DTensor` for saving in a checkpoint.

    The result holds the flattened shard and the index ranges that it covers in the full tensor.

    If the ranks hold several replicas of the full tensor, the caller must add the replica index to
    the result's `FlatVectorLayout` before saving it.

    Raises:
        UsageError: The tensor is sharded along more than one dimension.
    """
    local = local_shard(tensor)
    sharded = [(at, p.dim) for at, p in enumerate(tensor.placements) if _is_sharded(p)]
    if not sharded:
        return Placed(local)
    if len(sharded) > 1:
        raise UsageError(
            "a tensor that is cut along several dimensions, as by tensor parallelism with "
            "fully_shard, cannot be saved by hpctrain; save it with torch.distributed.checkpoint"
        )
    ((mesh_dim, dim),) = sharded
    # Unlike get_local_rank, get_coordinate works after destroy_process_group, for a final save.
    ranks = tensor.device_mesh.size(mesh_dim)
    rank = tensor.device_mesh.get_coordinate()[mesh_dim]
    length = tensor.shape[dim]
    inner = tensor.shape[dim + 1 :].numel()
    chunk = (length + ranks - 1) // ranks  # rounded up, as in torch.chunk
    first = min(rank * chunk, length)
    block = (min(first + chunk, length) - first) * inner
    spans: tuple[StridedRange, ...] = ()
    if local.numel():
        # The shard has one block for each index of the dimensions before the sharded one.
        n_blocks = tensor.shape[:dim].numel()
        stride = length * inner
        start = first * inner
        stop = start + (n_blocks - 1) * stride + block
        spans = (StridedRange(start, stop, block, stride),)
    layout = FlatVectorLayout(party=0, parties=1, spans=spans)  # a single replica
    return Placed(local.reshape(-1), "pieces", "keep", layout)


def prefix_keys_with_shard_id(state: State, shard: int, *, keeps_pieces: bool = False) -> State:
    """Prefix the tensor names of a checkpoint state with the index of a model shard.

    This keeps the states of a sharded model's parts apart in one checkpoint.

    Such a state belongs to one shard of the model, and is dropped if the world size changes.
    Residuals are not, and with `keeps_pieces` neither are the pieces that all replicas share.
    """
    tensors = {}
    for name, placed in state.tensors.items():
        if placed.pieces is None or (placed.resize == "keep" and not keeps_pieces):
            placed = Placed(placed.tensor, "per_rank", "reset", is_common=placed.is_common)
        tensors[f"{shard}.{name}"] = placed
    return State(tensors, state.counters)


def select_shard_state(state: State, shard: int) -> State:
    """Extract the tensors that belong to one shard of the model from a checkpoint state.

    It undoes `prefix_keys_with_shard_id`, which put the shard's index before their names.
    """
    of_shard = State(state.tensors).below(str(shard))
    return State(of_shard.tensors, state.counters)


def dtensor_like(template: Any, local: Tensor) -> Tensor:
    """Wrap a local shard as a `DTensor` with the mesh, placements and shape of `template`."""
    wrapped: Tensor = type(template.data).from_local(
        local.reshape(template.to_local().shape),
        template.device_mesh,
        template.placements,
        run_check=False,
        shape=template.shape,
        stride=template.stride(),
    )
    return wrapped
