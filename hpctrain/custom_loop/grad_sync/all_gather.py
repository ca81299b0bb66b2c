"""Differentiable all-gather, for losses that compare samples with each other (contrastive).

A step descends along the mean of the ranks' losses L_s, each with its weight w_s, so the gradient
of rank r's rows x_r is

    sum_s w_s dL_s/dx_r

All gradients of rank r are multiplied by w_r later, so the sum is divided by w_r here. If every
rank computes the same loss over all rows, the result equals the single-process gradient. That also
holds with unequal numbers of rows, because the mean of the weights is 1.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hpctrain.custom_loop.core.watchdog import SyncPoint
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator
from hpctrain.errors import UsageError
from hpctrain.models.sync_batchnorm import DifferentiableAllreduce
from hpctrain.transport.communicator import Communicator


def all_gather_rows(comm: Communicator, local: Any, coordinator: BackwardCoordinator) -> Tensor:
    """Concatenate the rows of all ranks in rank order, differentiably. Collective.

    The backward pass through the result is collective too.

    Args:
        comm: The communicator.
        local: (rows, ...) of this rank. The rows of a padding sample, which a rank gets if the
            batch has too few samples, are left out.
        coordinator: The coordinator of the gradient averaging, which supplies the loss weights.

    Returns:
        (rows of all ranks, ...).

    Raises:
        UsageError: On all ranks, if one passes no tensor of rows, or rows of another shape or
            dtype.
    """
    if isinstance(local, Tensor) and local.is_complex():
        return torch.view_as_complex(all_gather_rows(comm, torch.view_as_real(local), coordinator))
    coordinator.sync_ranks_at(SyncPoint.COLLECTIVE)
    # Skip the loss check: a loss over all rows is equal on all ranks, even if it is a sum.
    coordinator.checks_loss = False
    if isinstance(local, Tensor) and local.dim() and coordinator.is_padding_batch:
        local = local[:0]
    counts = _gather_row_counts(comm, local)
    # MPI cannot sum half precision, booleans or small integer types.
    narrowest = torch.float32 if local.is_floating_point() else torch.int64
    sum_dtype = torch.promote_types(local.dtype, narrowest)
    # Each rank puts zeros in place of the others' rows, so the sum over ranks concatenates them.
    before = sum(counts[: comm.rank])
    after = sum(counts[comm.rank + 1 :])
    zeros = local.new_zeros(before + after, *local.shape[1:])
    padded = torch.cat([zeros[:before], local, zeros[before:]]).to(sum_dtype)
    rows: Tensor = DifferentiableAllreduce.apply(padded, comm, coordinator)

    def rendezvous_in_backward(_: Tensor) -> None:
        coordinator.sync_ranks_at(SyncPoint.GATHER_BACKWARD)

    if rows.requires_grad:
        rows.register_hook(rendezvous_in_backward)
    return rows.to(local.dtype)


def _gather_row_counts(comm: Communicator, local: Any) -> list[int]:
    """All-gather the size of dimension 0 of each rank's tensor, in rank order. Collective.

    Raises:
        UsageError: On all ranks, if a value has no rows, or the row shapes or dtypes differ.
    """
    shape = list(local.shape) if isinstance(local, Tensor) else []
    dtype_or_value = str(getattr(local, "dtype", local))
    specs = comm.allgather_json([shape, f"{dtype_or_value:.40}"])
    all_have_rows = all(shape for shape, _ in specs)
    row_formats = {(tuple(shape[1:]), dtype) for shape, dtype in specs}
    if not all_have_rows or len(row_formats) > 1:
        raise UsageError(
            "sync.gather takes a tensor with a row for each sample, and the rows must have the "
            "same shape and dtype on all ranks; got "
            + ", ".join(f"on rank {rank} {s} {kind}" for rank, (s, kind) in enumerate(specs))
        )
    return [shape[0] for shape, _ in specs]
