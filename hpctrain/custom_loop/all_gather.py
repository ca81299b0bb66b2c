"""The rows of all ranks, with their gradient: for losses that compare samples with each other.

A step descends along the mean of the ranks' losses L_s, each with its weight w_s, so the gradient
of rank r's rows x_r is

    sum_s w_s dL_s/dx_r

What comes from this rank is multiplied by w_r later, as all its gradients are, and so the sum is
divided by w_r here. Where every rank takes the same loss of all rows this is the gradient that one
process has, also with different numbers of rows, because the mean of the weights is 1.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hpctrain.custom_loop.grad_sync.backward_hooks import At, Passes
from hpctrain.errors import UsageError
from hpctrain.models.sync_batchnorm import SummedOverRanks
from hpctrain.transport.communicator import Communicator


def gather_rows(comm: Communicator, own: Any, passes: Passes) -> Tensor:
    """Collective, as the backward pass through it. (rows, ...) -> (rows of all ranks, ...).

    Args:
        comm: The ranks.
        own: This rank's rows. Those of a sample that only keeps it in step are left out.
        passes: What averages the gradients.

    Raises:
        UsageError: on all ranks, where one has no rows or others than the rest.
    """
    if isinstance(own, Tensor) and own.is_complex():
        return torch.view_as_complex(gather_rows(comm, torch.view_as_real(own), passes))
    passes.meet(At.VALUE)
    passes.looks_at_loss = False  # one of all rows is the same on all ranks, also as a sum
    if isinstance(own, Tensor) and own.dim() and passes.in_step_only:
        own = own[:0]
    counts = _rows_of_all(comm, own)
    # MPI adds neither half precision nor booleans and small whole numbers.
    sums = torch.promote_types(own.dtype, torch.float32 if own.is_floating_point() else torch.int64)
    before, after = sum(counts[: comm.rank]), sum(counts[comm.rank + 1 :])
    zeros = own.new_zeros(before + after, *own.shape[1:])
    padded = torch.cat([zeros[:before], own, zeros[before:]]).to(sums)
    rows: Tensor = SummedOverRanks.apply(padded, comm, passes)

    def meet(_: Tensor) -> None:
        passes.meet(At.GATHERED)

    if rows.requires_grad:
        rows.register_hook(meet)
    return rows.to(own.dtype)


def _rows_of_all(comm: Communicator, own: Any) -> list[int]:
    """Collective. How many each rank has.

    Raises:
        UsageError: on all ranks, where these are no rows, or do not fit together.
    """
    shape = list(own.shape) if isinstance(own, Tensor) else []
    found = comm.allgather_json([shape, f"{getattr(own, 'dtype', own)!s:.40}"])
    if not all(shape for shape, _ in found) or len({(*s[1:], kind) for s, kind in found}) > 1:
        raise UsageError(
            "sync.gather takes a tensor with a row for each sample, and the ranks' rows have one "
            "shape and type; got "
            + ", ".join(f"on rank {rank} {s} {kind}" for rank, (s, kind) in enumerate(found))
        )
    return [shape[0] for shape, _ in found]
