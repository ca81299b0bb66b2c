"""Gradients that an exchange cannot hold: of complex and of sparse parameters, and of new ones."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.custom_loop.collectives import as_real
from hpctrain.transport.communicator import Communicator


def mean_gradient(comm: Communicator, parameter: nn.Parameter, divisor: int) -> Tensor:
    """Collective. The sum over ranks of a parameter's `.grad`, None being 0, by `divisor`."""
    total = torch.zeros(parameter.shape, dtype=_summable(parameter), device="cpu")
    if parameter.grad is not None:
        total.copy_(parameter.grad.detach())
    comm.allreduce(as_real(total).view(-1).numpy())
    return total.div_(divisor).to(parameter)


def mean_rows(comm: Communicator, parameter: nn.Parameter, divisor: int) -> Tensor:
    """Collective. As `mean_gradient`, of sparse ones: the union of all ranks' rows."""
    rows = torch.empty(0, dtype=torch.int64, device="cpu")
    values = torch.empty(0, *parameter.shape[1:], dtype=_summable(parameter), device="cpu")
    if parameter.grad is not None:
        own = parameter.grad.detach().coalesce().cpu()
        rows, values = own.indices()[0], own.values().to(values.dtype)
    all_rows = b"".join(comm.allgather_bytes(rows.numpy().tobytes()))
    all_values = b"".join(comm.allgather_bytes(values.numpy().tobytes()))
    rows = torch.from_numpy(np.frombuffer(all_rows, np.int64).copy())
    values = torch.from_numpy(np.frombuffer(all_values, values.numpy().dtype).copy())
    mean = torch.sparse_coo_tensor(
        rows[None],
        values.view(len(rows), *parameter.shape[1:]) / divisor,
        parameter.shape,
        check_invariants=False,
    )
    return mean.coalesce().to(parameter)


def entries(gradient: Tensor) -> Tensor:
    """All stored numbers of a gradient: of a sparse one its rows, of a complex one pairs. Local."""
    return as_real(gradient.coalesce().values() if gradient.is_sparse else gradient)


def _summable(parameter: nn.Parameter) -> torch.dtype:
    """NumPy does not know bfloat16, and MPI neither half format."""
    return torch.promote_types(parameter.dtype, torch.float32)
