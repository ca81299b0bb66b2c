"""Tensors that torch spreads over ranks (`DTensor`), as a checkpoint keeps them: each its part."""

from __future__ import annotations

import sys
from typing import Any

from torch import Tensor, nn

from hpctrain.errors import UsageError
from hpctrain.state import Pieces, Placed, Span, State


def is_spread(tensor: Any) -> bool:
    """Local. Whether a tensor is one of torch's `DTensor`s; does not import them."""
    return hasattr(tensor, "to_local")


def reshard(module: nn.Module) -> None:
    """Make FSDP2 free its gathered parameters and register the shards again. Local.

    They stay gathered after a forward pass without backward, and the next pass would reuse them.
    """
    if not uses_fsdp1(module):
        module.state_dict()  # its hooks do that, also in a submodule of the FSDP2 root


def uses_fsdp1(module: nn.Module) -> bool:
    """Return whether any part of the module is a `FullyShardedDataParallel`. Local."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return fsdp is not None and any(
        isinstance(part, fsdp.FullyShardedDataParallel) for part in module.modules()
    )


def local_part(tensor: Any) -> Tensor:
    """Local. What this rank holds of a tensor, in the same memory."""
    local: Tensor = tensor.detach()
    return local.to_local() if is_spread(local) else local  # type: ignore[attr-defined] # DTensor


def slot_of(tensor: Any) -> list[int]:
    """Local. Which part of a spread tensor this rank holds."""
    mesh = tensor.device_mesh
    return [mesh.get_local_rank(at) for at, p in enumerate(tensor.placements) if _is_cut(p)]


def _is_cut(placement: Any) -> bool:
    """Torch's `_StridedShard`, of tensor parallelism below FSDP2, is no `Shard`."""
    return not (placement.is_replicate() or placement.is_partial())


def part_of(tensor: Any) -> Placed:
    """Local. What this rank holds of a spread tensor, (entries,), as pieces of the whole.

    Where the ranks hold several copies of the whole, each copy is a party, which who saves adds.

    Raises:
        UsageError: it is cut along several of its dimensions.
    """
    local = local_part(tensor)
    cuts = [(at, p.dim) for at, p in enumerate(tensor.placements) if _is_cut(p)]
    if not cuts:
        return Placed(local)
    if len(cuts) > 1:
        raise UsageError(
            "a tensor that is cut along several dimensions, as by tensor parallelism with "
            "fully_shard, cannot be saved by hpctrain; save it with torch.distributed.checkpoint"
        )
    ((mesh_dim, dim),) = cuts
    # Unlike get_local_rank, get_coordinate works after destroy_process_group, for the last save.
    ranks, mine = tensor.device_mesh.size(mesh_dim), tensor.device_mesh.get_coordinate()[mesh_dim]
    length, inner = tensor.shape[dim], tensor.shape[dim + 1 :].numel()
    each = -(-length // ranks)  # as torch.chunk cuts
    first = min(mine * each, length)
    block = (min(first + each, length) - first) * inner
    spans: tuple[Span, ...] = ()
    if local.numel():
        last = (tensor.shape[:dim].numel() - 1) * length * inner
        spans = (Span(first * inner, last + first * inner + block, block, length * inner),)
    return Placed(local.reshape(-1), "pieces", "keep", Pieces(0, 1, spans))


def by_slot(state: State, slot: int) -> State:
    """Local. A state that belongs to one part of a spread model, under names of its own.

    With another number of ranks it is lost.
    """
    tensors = {}
    for name, placed in state.tensors.items():
        if placed.pieces is None:
            placed = Placed(placed.tensor, "per_rank", "reset")
        tensors[f"{slot}.{name}"] = placed
    return State(tensors, state.counters)


def of_slot(state: State, slot: int) -> State:
    """Local. The opposite."""
    return State(State(state.tensors).below(str(slot)).tensors, state.counters)


def spread_like(whole: Any, local: Tensor) -> Any:
    """Local. A rank's part of a tensor that lies over the ranks as `whole` does."""
    return type(whole.data).from_local(
        local.reshape(whole.to_local().shape),
        whole.device_mesh,
        whole.placements,
        run_check=False,
        shape=whole.shape,
        stride=whole.stride(),
    )
