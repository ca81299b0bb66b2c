"""Second derivatives of averaged gradients, after `loss.backward(create_graph=True)`.

Every rank keeps the graph of its local, already weighted gradient g_r. The derivative of the mean
gradient in a direction v is the mean of the ranks' derivatives:

    d(v . 1/n sum_r g_r)/dx = 1/n sum_r d(v . g_r)/dx

So all ranks get what a single process gets from the full batch: Hessian-vector products, for
optimizers such as AdaHessian, and gradient penalties.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from hpctrain import torch_compat
from hpctrain.custom_loop.core.collectives import allreduce_tensor, equal_on_all_ranks
from hpctrain.errors import UsageError
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.transport.communicator import Communicator

_PerParameter = Sequence[Tensor | None]
"""One gradient or direction for each parameter; None stands for zero."""


def accumulate_grad_with_graph(local_grads: dict[nn.Parameter, Tensor], gradient: Tensor) -> None:
    """Add a gradient from `backward(create_graph=True)` to its parameter's sum in `local_grads`.

    The sum keeps its autograd graph, so that it can be differentiated again. Must be called from a
    hook of the parameter's `AccumulateGrad` node. Local.
    """
    node = torch_compat.current_autograd_node()
    before = local_grads.get(node.variable)
    local_grads[node.variable] = gradient if before is None else before + gradient


def make_grads_differentiable(
    local_grads: Mapping[nn.Parameter, Tensor],
    parameters: Sequence[nn.Parameter],
    divisor: int,
    comm: Communicator,
    rendezvous: Callable[[], object],
) -> None:
    """Make the rank-averaged `.grad` tensors differentiable, for second derivatives. Local.

    They get an autograd graph whose backward pass all-reduces the ranks' Hessian-vector products.

    Args:
        local_grads: This rank's gradients with their graphs, summed over the averaged passes.
        parameters: The parameters that have a gradient; the same on all ranks.
        divisor: The number by which the sum over ranks is divided.
        comm: The communicator.
        rendezvous: Called before each derivative, which is collective.
    """

    def averaged_hvp(directions: _PerParameter) -> list[Tensor]:
        rendezvous()
        checksum = combined_tensor_checksum(v for v in directions if v is not None)
        if not equal_on_all_ranks(comm, checksum):
            raise UsageError(
                "the ranks differentiate their gradients in different directions, but a Hessian-"
                "vector product needs the same vector v on all ranks. Write v = sync.broadcast(v)"
            )
        gradients = [local_grads.get(p) for p in parameters]
        products = _hessian_vector_products(gradients, parameters, directions)
        total = allreduce_tensor(comm, torch.cat([t.flatten().cpu().double() for t in products]))
        parts = total.div_(divisor).split([parameter.numel() for parameter in parameters])
        return [part.view_as(p).to(p) for part, p in zip(parts, parameters, strict=True)]

    with torch.enable_grad():
        gradients = _DifferentiableGrads.apply(averaged_hvp, *parameters)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient


def _hessian_vector_products(
    gradients: _PerParameter, parameters: Sequence[nn.Parameter], directions: _PerParameter
) -> list[Tensor]:
    """Return this rank's Hessian-vector product, as one tensor for each parameter. Local.

    It is the derivative of sum(gradient . direction); an unused parameter gets zeros.
    """
    candidates = zip(gradients, directions, strict=True)
    pairs = [(g, v) for g, v in candidates if g is not None and g.requires_grad and v is not None]
    hvps: _PerParameter = [None] * len(parameters)
    if pairs:
        grads, vectors = zip(*pairs, strict=True)
        hvps = torch.autograd.grad(grads, parameters, vectors, retain_graph=True, allow_unused=True)
    return [torch.zeros_like(p) if g is None else g for g, p in zip(hvps, parameters, strict=True)]


class _DifferentiableGrads(torch.autograd.Function):
    """Autograd function that makes the parameters' `.grad` tensors differentiable.

    The forward pass returns them without a copy, and the backward pass computes Hessian-vector
    products with the function that it was given.
    """

    @staticmethod
    def forward(ctx: Any, derive: Callable[..., Any], *parameters: Tensor) -> tuple[Tensor, ...]:
        ctx.derive = derive
        ctx.set_materialize_grads(False)
        return tuple(p.grad.detach() for p in parameters if p.grad is not None)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *directions: Tensor | None) -> tuple[Tensor | None, ...]:
        return None, *ctx.derive(directions)
