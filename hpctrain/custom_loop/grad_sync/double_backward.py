"""Gradients that can be differentiated again, after `loss.backward(create_graph=True)`.

Every rank keeps the graph of its own gradient g_r, already with its weight. The derivative of the
mean gradient in a direction v is the mean of the ranks' ones:

    d(v . 1/n sum_r g_r)/dx = 1/n sum_r d(v . g_r)/dx

So all ranks get what one process gets of the whole batch: products with the Hessian, for optimizers
such as AdaHessian, and penalties on the gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from hpctrain import torch_compat
from hpctrain.custom_loop.collectives import all_equal, summed
from hpctrain.errors import UsageError
from hpctrain.models.checksum import checksum
from hpctrain.transport.communicator import Communicator


def with_graph(own: dict[nn.Parameter, Tensor], gradient: Tensor) -> None:
    """Local. Add a gradient to this rank's, in a hook of the node that adds it to `.grad`."""
    node = torch_compat.current_autograd_node()
    before = own.get(node.variable)
    own[node.variable] = gradient if before is None else before + gradient


def differentiable(
    own: Mapping[nn.Parameter, Tensor],
    parameters: Sequence[nn.Parameter],
    divisor: int,
    comm: Communicator,
    meet: Callable[[], object],
) -> None:
    """Local. Let averaged gradients have a graph.

    Args:
        own: This rank's gradients in all passes that were averaged together, with theirs.
        parameters: Those that have a gradient; the same on all ranks.
        divisor: Of the sum over ranks.
        comm: The ranks.
        meet: Called before a derivative, which is collective.
    """

    def derive(directions: Sequence[Tensor | None]) -> list[Tensor]:
        meet()
        if not all_equal(comm, checksum(v for v in directions if v is not None)):
            raise UsageError(
                "the ranks differentiate their gradients in different directions, which gives "
                "no derivative of the mean: take rank 0's on all, v = sync.broadcast(v)"
            )
        found = _derivatives([own.get(p) for p in parameters], parameters, directions)
        total = summed(comm, torch.cat([one.flatten().cpu().double() for one in found]))
        parts = total.div_(divisor).split([parameter.numel() for parameter in parameters])
        return [part.view_as(p).to(p) for part, p in zip(parts, parameters, strict=True)]

    with torch.enable_grad():
        gradients = _Derivable.apply(derive, *parameters)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient


def _derivatives(
    gradients: Sequence[Tensor | None],
    parameters: Sequence[nn.Parameter],
    directions: Sequence[Tensor | None],
) -> list[Tensor]:
    """Local. Of the sum of gradients times directions, by each parameter."""
    pairs = [
        (gradient, v)
        for gradient, v in zip(gradients, directions, strict=True)
        if gradient is not None and gradient.requires_grad and v is not None
    ]
    found: Sequence[Tensor | None] = [None] * len(parameters)
    if pairs:
        wanted, along = zip(*pairs, strict=True)
        found = torch.autograd.grad(wanted, parameters, along, retain_graph=True, allow_unused=True)
    return [
        torch.zeros_like(p) if one is None else one
        for one, p in zip(found, parameters, strict=True)
    ]


class _Derivable(torch.autograd.Function):
    """The parameters' `.grad`, in the same memory, as functions of the parameters."""

    @staticmethod
    def forward(
        ctx: Any, derive: Callable[[Sequence[Tensor | None]], list[Tensor]], *parameters: Tensor
    ) -> tuple[Tensor, ...]:
        ctx.derive = derive
        ctx.set_materialize_grads(False)
        return tuple(p.grad.detach() for p in parameters if p.grad is not None)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *directions: Tensor | None) -> tuple[Tensor | None, ...]:
        return None, *ctx.derive(directions)
