"""Moves the error-feedback residual from a gradient exchange to its replacement.

A custom training loop may unfreeze or add a layer, and the exchange is then rebuilt.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from hpctrain.exchange.base import Exchange
from hpctrain.params.flat import FlatModel
from hpctrain.state import State, StridedRange
from hpctrain.transport.communicator import Communicator

Residuals = dict[nn.Parameter, Tensor]
"""The error-feedback residual of each parameter, in the parameter's shape."""


def error_feedback_by_parameter(state: State, flat: FlatModel, comm: Communicator) -> Residuals:
    """Return each parameter's unsent gradient compression error, summed over all ranks.

    This error-feedback residual must survive a rebuild of the gradient buckets. Collective.
    """
    total_P = torch.zeros(flat.n_params, dtype=flat.dtype, device="cpu")
    for placed in state.tensors.values():
        if placed.pieces:
            total_P.index_add_(0, _strided_range_indices(placed.pieces.spans), placed.tensor.cpu())
    comm.allreduce(total_P.numpy())
    return dict(zip(flat.parameters, flat.views(total_P), strict=True))


def load_error_feedback(exchange: Exchange, flat: FlatModel, residuals: Residuals) -> None:
    """Load each parameter's error-feedback residual into a new gradient compression object. Local.

    The residual is the compression error that is still to be sent. It is split equally among the
    ranks that send gradients.
    """
    state = exchange.state()
    total_P = torch.zeros(flat.n_params, dtype=flat.dtype, device="cpu")
    for parameter, view in zip(flat.parameters, flat.views(total_P), strict=True):
        if parameter in residuals:
            view.copy_(residuals[parameter])
    for name, placed in state.tensors.items():
        if placed.pieces:
            spans = placed.pieces.spans
            values = torch.zeros(placed.tensor.shape, dtype=flat.dtype, device="cpu")
            n_filled = len(spans) - placed.pieces.spare  # the spare spans at the end stay zero
            share = total_P[_strided_range_indices(spans[:n_filled])]
            share /= placed.pieces.parties
            values[: len(share)] = share
            state.tensors[name] = replace(placed, tensor=values)
    exchange.load_state(state)


def _strided_range_indices(spans: Sequence[StridedRange]) -> Tensor:
    """Return all indices into the flat parameter vector that some strided ranges cover. Local.

    The result is (N,) int64. It is empty on a rank that sends no gradients itself and only reads
    its node's result.
    """
    empty = torch.empty(0, dtype=torch.int64, device="cpu")
    return torch.cat([empty, *(span.indices() for span in spans)])
