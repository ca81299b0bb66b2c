"""What an exchange holds back of each parameter, for one that takes its place.

In a loop of one's own a layer may be unfrozen or added, and the exchange is then made anew.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from hpctrain.exchange.base import Exchange
from hpctrain.models.flat import FlatModel
from hpctrain.state import Span
from hpctrain.transport.communicator import Communicator


def by_parameter(
    exchange: Exchange, flat: FlatModel, comm: Communicator
) -> dict[nn.Parameter, Tensor]:
    """Collective. What all ranks together hold back of each parameter."""
    total_P = torch.zeros(flat.n_params, device="cpu")
    for placed in exchange.state().tensors.values():
        if placed.pieces:
            total_P.index_add_(0, _entries(placed.pieces.spans), placed.tensor.cpu())
    comm.allreduce(total_P.numpy())
    return dict(zip(flat.parameters, flat.views(total_P), strict=True))


def take_over(exchange: Exchange, flat: FlatModel, waiting: Mapping[nn.Parameter, Tensor]) -> None:
    """Local. Hold back what another exchange did, each party an equal part of it."""
    total_P, state = torch.zeros(flat.n_params, device="cpu"), exchange.state()
    for parameter, view in zip(flat.parameters, flat.views(total_P), strict=True):
        if parameter in waiting:
            view.copy_(waiting[parameter])
    for name, placed in state.tensors.items():
        if placed.pieces:
            spans = placed.pieces.spans
            values = torch.zeros(placed.tensor.shape, device="cpu")
            own = total_P[_entries(spans[: len(spans) - placed.pieces.spare])]
            own /= placed.pieces.parties
            values[: len(own)] = own
            state.tensors[name] = replace(placed, tensor=values)
    exchange.load_state(state)


def _entries(spans: Sequence[Span]) -> Tensor:
    """(N,) int64; none on a rank that only reads what its node exchanges. Local."""
    nothing = torch.empty(0, dtype=torch.int64, device="cpu")
    return torch.cat([nothing, *(span.indices() for span in spans)])
