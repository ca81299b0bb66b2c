"""Averages gradients outside the exchange's buckets: those of complex, sparse or new parameters."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.params.complex_tensors import view_as_real_if_complex
from hpctrain.params.dtensor import dtensor_like, is_dtensor, local_shard
from hpctrain.transport.communicator import Communicator


def average_dense_grad(comm: Communicator, parameter: nn.Parameter, divisor: int) -> Tensor:
    """Return a parameter's `.grad` summed over ranks and divided by `divisor`. Collective.

    A gradient of None counts as zero.
    """
    shard = local_shard(parameter)
    total = torch.zeros(shard.shape, dtype=_allreduce_dtype(parameter), device="cpu")
    if parameter.grad is not None:
        total.copy_(local_shard(parameter.grad))
    comm.allreduce(view_as_real_if_complex(total).view(-1).numpy())
    mean = total.div_(divisor).to(shard)
    return dtensor_like(parameter, mean) if is_dtensor(parameter) else mean


def average_sparse_grad(comm: Communicator, parameter: nn.Parameter, divisor: int) -> Tensor:
    """Return a sparse `.grad` summed over ranks and divided by `divisor`. Collective.

    The rows are all-gathered, so the result has the union of all ranks' rows.
    """
    rows = torch.empty(0, dtype=torch.int64, device="cpu")
    values = torch.empty(0, *parameter.shape[1:], dtype=_allreduce_dtype(parameter), device="cpu")
    if parameter.grad is not None:
        local = parameter.grad.detach().coalesce().cpu()
        rows = local.indices()[0]
        values = local.values().to(values.dtype)
    all_rows = b"".join(comm.allgather_bytes(rows.numpy().tobytes()))
    all_values = b"".join(comm.allgather_bytes(values.numpy().tobytes()))
    rows = torch.from_numpy(np.frombuffer(all_rows, np.int64).copy())
    values = torch.from_numpy(np.frombuffer(all_values, values.numpy().dtype).copy())
    values = values.view(len(rows), *parameter.shape[1:]) / divisor
    mean = torch.sparse_coo_tensor(rows[None], values, parameter.shape, check_invariants=False)
    return mean.coalesce().to(parameter)


def _allreduce_dtype(parameter: nn.Parameter) -> torch.dtype:
    """Return the dtype in which a parameter's gradient is all-reduced: at least float32.

    NumPy has no bfloat16, and MPI can sum neither float16 nor bfloat16.
    """
    return torch.promote_types(parameter.dtype, torch.float32)
