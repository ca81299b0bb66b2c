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
from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from hpctrain.models.flat import FlatModel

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


class OptimizerMetric:
    """Divides gradients by the optimizer's denominator. Local, and without a host sync.

    Args:
        flat: The model.
        second_moment: Returns the second moment of the parameter with a given index, or None if it
            has not been updated yet.
    """

    def __init__(
        self, flat: FlatModel, second_moment: Callable[[int], SecondMoment | None]
    ) -> None:
        self._flat, self._second_moment = flat, second_moment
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
            block_N = flat.grads_P[first:last].clone()
            for position in range(bisect_right(self._starts, first) - 1, len(flat.slices)):
                where = flat.slices[position]
                if where.start >= last:
                    break
                low, high = max(where.start, first), min(where.stop, last)
                denominator = self._denominator(position, low - where.start, high - where.start)
                block_N[low - first : high - first].div_(denominator)
            yield first, block_N

    def scale_parameter_gradient(self, position: int, grad: Tensor) -> Tensor:
        """Return a dense gradient, shaped like parameter `position`, divided by its denominator."""
        denominator = self._denominator(position, 0, grad.numel())
        return grad / (self._flat.view(position, denominator) if denominator.ndim else denominator)

    def _denominator(self, position: int, start: int, stop: int) -> Tensor:
        """Return the denominators of a parameter's elements [start, stop): (N,), or a scalar."""
        if position not in self._moments:
            moment = self._second_moment(position) or SecondMoment(self._flat.grads_P.new_zeros(()))
            floor = FLOOR * moment.values.mean()
            self._moments[position] = moment, floor.masked_fill_(floor == 0.0, math.inf)
        (values, correction, eps), floor = self._moments[position]
        floored = torch.maximum(values[start:stop] if values.ndim else values, floor)
        return floored.div_(correction).sqrt_().add_(eps)
