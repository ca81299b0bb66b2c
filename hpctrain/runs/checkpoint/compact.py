"""Shrinks the training state for a checkpoint, as a resume on another number of nodes would.

The replicas' parameters and optimizer states become their mean, and the error-feedback residuals
their sum, so the size of the checkpoint does not depend on the number of replicas. Every vector
costs one all-reduce through the host, during which training waits.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from hpctrain.runs.checkpoint import flat_vectors, writers
from hpctrain.runs.checkpoint.shared_reads import SharedReads
from hpctrain.runs.checkpoint.size_estimate import is_dropped_when_compact
from hpctrain.state import FROM_RANK_0, FlatVectorLayout, Placed, State, StridedRange, shard_bounds
from hpctrain.transport.communicator import Communicator


def compact_states(comm: Communicator, parts: Mapping[str, State]) -> dict[str, State]:
    """Return the states to save in a compact checkpoint; `parts` is not changed. Collective."""
    shared = SharedReads(comm)
    order = writers.spread_over_nodes(range(comm.size), comm.topology)
    result = {}
    for part, state in parts.items():
        tensors = {n: p for n, p in state.tensors.items() if not is_dropped_when_compact(part, p)}
        result[part] = State(tensors, state.counters)
    # All ranks must visit the components in the same order, since each needs collectives.
    for part in shared.merge(dict.fromkeys(parts)):
        tensors = result[part].tensors
        of_replica = {n: p for n, p in tensors.items() if p.placement == "replica"}
        numbers = writers.file_numbers(of_replica)
        shapes = {n: [*p.shape] for n, p in of_replica.items() if p.resize == "mean"}
        # Replicas may differ in their tensors, as when one has not used a parameter yet.
        if len(set(shared.gather(writers.digest(shapes)))) == 1:
            # A component marked FROM_RANK_0 keeps rank 0's values: no other rank joins the mean.
            is_left_out = FROM_RANK_0 in result[part].counters and comm.rank > 0
            for name in shapes:
                writer = order[numbers[name] % comm.size]
                takes_part = tensors[name].owner == comm.rank and not is_left_out
                tensors[name] = _mean_of_replicas(comm, shared, tensors[name], writer, takes_part)
        vectors = {n: _describe_vector(p) for n, p in tensors.items() if _has_several_groups(p)}
        for name, description in shared.merge(vectors).items():
            tensors[name] = _reduce_pieces(comm, shared, tensors.get(name), description)
    return result


def _has_several_groups(placed: Placed) -> bool:
    return placed.pieces is not None and placed.pieces.parties > 1 and placed.resize != "keep"


def _describe_vector(placed: Placed) -> dict[str, Any]:
    assert placed.pieces is not None
    dtype = str(placed.tensor.dtype).removeprefix("torch.")
    return {"resize": placed.resize, "parties": placed.pieces.parties, "dtype": dtype}


def _sum_dtype(dtype: torch.dtype) -> torch.dtype:
    return torch.promote_types(dtype, torch.float32)


def _mean_of_replicas(
    comm: Communicator, shared: SharedReads, placed: Placed, writer: int, takes_part: bool
) -> Placed:
    """Return the replicas' mean as a replicated tensor, whose values only `writer` keeps.

    One rank of each replica `takes_part` in the mean.
    """
    tensor = placed.tensor.detach()
    dtype = _sum_dtype(tensor.dtype)
    total = torch.zeros(tensor.numel() + 1, dtype=dtype, device="cpu")
    if takes_part:
        total[:-1].view(tensor.shape).copy_(tensor)
        total[-1] = 1  # counts the replicas
    shared.sum(total)
    if comm.rank != writer:
        return Placed(torch.empty(tensor.shape, dtype=tensor.dtype, device="meta"), owner=writer)
    return Placed((total[:-1] / total[-1]).view(tensor.shape).to(tensor.dtype), owner=writer)


def _reduce_pieces(
    comm: Communicator, shared: SharedReads, placed: Placed | None, description: dict[str, Any]
) -> Placed:
    """Return this rank's shard of the sum or the mean of a flat vector over all groups."""
    spans = placed.pieces.spans if placed and placed.pieces else ()

    def read(where: slice) -> Tensor:
        assert placed is not None
        return placed.tensor.detach()[where].cpu()

    vector_length = max(shared.gather(max((span.stop for span in spans), default=0)))
    own = (StridedRange.contiguous(*shard_bounds(vector_length, comm.rank, comm.size)),)
    dtype = getattr(torch, description["dtype"])
    shard = torch.empty(flat_vectors.count_elements(own), dtype=dtype, device="cpu")
    total = flat_vectors.PieceSum([(spans, read, 1)])  # this rank's piece, with the weight 1
    is_sum = description["resize"] == "sum"
    for block in flat_vectors.split_into_blocks(0, vector_length):
        values = shared.sum(total.compute(block, _sum_dtype(dtype)))
        flat_vectors.copy_block_to_piece(
            shard, own, block, values if is_sum else values.div_(description["parties"])
        )
    layout = FlatVectorLayout(party=0, parties=1, spans=own)  # all ranks form one group
    return Placed(shard, "pieces", "spread" if is_sum else "mean", layout)
