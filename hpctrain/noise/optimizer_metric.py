"""The optimizer's metric for gradient noise: each element is divided by Adam's denominator.

    scaled_i = g_i / (sqrt(max(v_i, FLOOR * mean(v))) + eps)

v is the bias-corrected second moment after the previous update, and mean(v) its mean over the
parameter tensor. v does not depend on the step's samples, so the estimators of
`noise_scale_estimate.py` stay unbiased for the scaled gradient.

The floor is for elements that seldom have a gradient, such as a rare token's embedding. Their v is
zero or has decayed, so one occurrence would outweigh all other elements. A tensor whose v is zero
everywhere is left out.

Nothing is stored but one number per tensor: denominators are computed anew, block by block.

Source: Qiao et al. 2021, "Pollux", OSDI (the preconditioned noise scale), and its library AdaptDL,
which takes the plain gradient in the first 5 steps. Differences: those steps are not measured, and
the floor.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hpctrain.params import vector_ops
from hpctrain.params.complex_tensors import view_as_real_if_complex
from hpctrain.params.flat import FlatModel

FLOOR = 0.01
"""Smallest second moment of an element, as a fraction of the mean over its tensor."""
WARMUP_STEPS = 5
"""Number of steps at the start of a run whose second moments are too rough to measure with."""
_BLOCK_SIZE = 1 << 22
"""Number of gradient elements that are scaled at a time, which bounds the temporary memory."""


class SecondMoment(NamedTuple):
    """An optimizer's running mean of the squared gradient of one parameter tensor."""

    values: Tensor
    """(N,) in the order of the flat vector, or a scalar for all N elements. It is only read."""
    correction: float | Tensor = 1.0
    """The divisor that removes the bias of `values`."""
    eps: float = 0.0
    """Added to the square root of the corrected values."""

    def compute_floor(self) -> Tensor:
        """Return the smallest second moment that is used, as a scalar; inf if all are zero."""
        floor = FLOOR * self.values.mean()
        return floor.masked_fill_(floor == 0.0, math.inf)

    def compute_denominator(self, floor: Tensor) -> Tensor:
        """Return the values by which the gradient is divided, in the shape of `values`."""
        return torch.maximum(self.values, floor).div_(self.correction).sqrt_().add_(self.eps)


def read_torch_second_moment(
    state: Mapping[str, Any], group: Mapping[str, Any]
) -> SecondMoment | None:
    """Return the second moment in a torch optimizer's state, if it is kept as by Adam.

    Args:
        state: The optimizer's state of one parameter; the values have that parameter's shape.
        group: The parameter group that holds it.
    """
    if "exp_avg_sq" not in state:
        return None
    values = state.get("max_exp_avg_sq", state["exp_avg_sq"])  # the former with amsgrad
    values = view_as_real_if_complex(values)  # real and imaginary parts have their own moments
    step = state["step"] if "step" in state else group["step"]
    beta2 = group["betas"][1]
    return SecondMoment(values, 1.0 - beta2**step, group["eps"])


def second_moment_from_momentum(momentum_N: Tensor, beta: float) -> SecondMoment:
    """Estimate the mean squared gradient element of a matrix from Muon's momentum.

    Muon keeps no second moment. The momentum of independent gradients with mean zero has
    (1 - beta) / (1 + beta) times their mean square, so that factor is taken out. An element then
    counts about as much in the gradient noise as one that AdamW updates.
    """
    mean_square = vector_ops.dot(momentum_N, momentum_N) / len(momentum_N)
    return SecondMoment(mean_square.to(momentum_N.dtype), (1.0 - beta) / (1.0 + beta))


class OptimizerMetric:
    """Divides gradients by the optimizer's denominator. It needs no host sync.

    Args:
        flat: The model.
        second_moment: Returns the second moment of the parameter with a given index, or None if it
            has not been updated yet.
    """

    def __init__(
        self, flat: FlatModel, second_moment: Callable[[int], SecondMoment | None]
    ) -> None:
        self._flat = flat
        self._second_moment = second_moment
        self._starts = [where.start for where in flat.slices]
        self._moments: dict[int, tuple[SecondMoment, Tensor]] = {}
        """The second moments that this step has read, each with its floor, by parameter index."""

    def begin_step(self) -> None:
        """Forget the second moments of the last measured step, since updates have changed them."""
        self._moments = {}

    def iter_scaled_blocks(self, start: int, stop: int) -> Iterator[tuple[int, Tensor]]:
        """Yield the flat gradient's elements [start, stop), divided by their denominators.

        Each item is the offset of a block in the flat vector, and its (N,) scaled elements.
        """
        flat = self._flat
        for first in range(start, stop, _BLOCK_SIZE):
            last = min(first + _BLOCK_SIZE, stop)
            block_N = torch.cat([part_N for _, part_N in flat.gradient_parts(first, last)])
            first_parameter = bisect_right(self._starts, first) - 1
            for position in range(first_parameter, len(flat.slices)):
                where = flat.slices[position]
                if where.start >= last:
                    break
                low = max(where.start, first)
                high = min(where.stop, last)
                denominator = self._denominator(position, low - where.start, high - where.start)
                block_N[low - first : high - first].div_(denominator)
            yield first, block_N

    def scale_parameter_gradient(self, position: int, grad: Tensor) -> Tensor:
        """Return a dense gradient, shaped like parameter `position`, divided by its denominator."""
        denominator = self._denominator(position, 0, grad.numel())
        if denominator.ndim > 0:
            denominator = self._flat.view(position, denominator)
        return grad / denominator

    def _denominator(self, position: int, start: int, stop: int) -> Tensor:
        """Return the denominators of a parameter's elements [start, stop): (N,), or a scalar."""
        if position not in self._moments:
            # Without a second moment the floor is inf, which scales the gradient to zero.
            moment = self._second_moment(position) or SecondMoment(self._flat.grads_P.new_zeros(()))
            self._moments[position] = moment, moment.compute_floor()
        moment, floor = self._moments[position]
        values = moment.values[start:stop] if moment.values.ndim else moment.values
        return moment._replace(values=values).compute_denominator(floor)
