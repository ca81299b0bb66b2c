"""Describes the sum of residual and gradient that top-k computes while it selects.

The gradient may be "borrowed": read where autograd or DDP has left it, instead of being copied.
The vectors are all tensors, or all NumPy arrays, whose calls take less time on a CPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch

from hpctrain.compress.topk.adam_second_moment import AdamSecondMoment

_Vector = Any
"""A tensor or a NumPy array."""


@dataclass(frozen=True)
class BorrowedGradient:
    """A float32 gradient vector that is stored in several separate arrays."""

    parts: dict[int, _Vector]
    """The contiguous parts, keyed by their offsets in the vector, in ascending order."""
    scale: float = 1.0
    """The factor by which the parts are multiplied when they are read."""

    def __len__(self) -> int:
        return sum(len(part_N) for part_N in self.parts.values())

    def read(self, region: slice) -> _Vector:
        """Return a scaled copy of a slice of the vector."""
        if len(self.parts) == 1:
            return self.parts[0][region] * float(self.scale)
        first, stop, stride = region.indices(len(self))
        slices = []
        for start, part_N in self.parts.items():
            offset = first - start
            if offset < 0:  # the slice has begun in an earlier part
                offset %= stride
            slices.append(part_N[offset : max(stop - start, 0) : stride])
        values_K = torch.cat(slices) if torch.is_tensor(slices[0]) else np.concatenate(slices)
        if self.scale != 1.0:
            values_K *= float(self.scale)
        return values_K


@dataclass(frozen=True)
class AccumulatorTerms:
    """The inputs of one step's accumulator, whose formulas are in `error_feedback.py`.

    All vectors are contiguous and float32. Those that the step does not use are empty.
    """

    gradient: BorrowedGradient
    peer_grads: Sequence[_Vector]
    params_N: _Vector
    velocity_N: _Vector
    next_velocity_N: _Vector
    """Receives the new velocity. The old one stays intact, as the step may still be discarded."""
    residual_N: _Vector
    clip: float
    weight_decay: float
    momentum: float
    nesterov: bool
    lr: float
    decay: float
    second_moment: AdamSecondMoment | None

    def as_arrays(self) -> AccumulatorTerms:
        """Return the same terms with NumPy's views of CPU tensors."""
        parts = {start: part_N.numpy() for start, part_N in self.gradient.parts.items()}
        return replace(
            self,
            gradient=BorrowedGradient(parts, self.gradient.scale),
            peer_grads=[peer_grad.numpy() for peer_grad in self.peer_grads],
            params_N=self.params_N.numpy(),
            velocity_N=self.velocity_N.numpy(),
            next_velocity_N=self.next_velocity_N.numpy(),
            residual_N=self.residual_N.numpy(),
        )

    @np.errstate(all="ignore")  # the selection reports inf and NaN
    def compute(self, region: slice, out: _Vector | None = None) -> _Vector:
        """Return a slice of the accumulator, rounded as the fused kernels round it.

        With `out`, which receives the result, the new moments are stored too. Without it, the call
        has no side effects. `out` may be the residual's own slice.
        """
        # Unlike NumPy's own scalars, Python's floats take the precision of the vector.
        acc = self._compute_direction(region, dry_run=out is None)
        acc *= float(self.lr)
        if len(self.residual_N):  # Algorithm 1 of Alistarh et al.: acc <- residual + lr * d
            residual = self.residual_N[region]
            acc += residual if self.decay == 1.0 else residual * float(self.decay)
        if out is not None:
            out[:] = acc
        return acc

    def _compute_direction(self, region: slice, *, dry_run: bool) -> _Vector:
        grad = self.gradient.read(region)
        for peer_grad in self.peer_grads:
            grad += peer_grad[region]
        if self.clip != 1.0:
            grad *= float(self.clip)
        if len(self.params_N):
            grad += self.params_N[region] * float(self.weight_decay)

        direction = grad
        if len(self.velocity_N):  # the momentum correction of Lin et al.
            velocity = self.velocity_N[region] * float(self.momentum)
            velocity += grad
            if not dry_run:
                self.next_velocity_N[region] = velocity
            direction = grad + velocity * float(self.momentum) if self.nesterov else velocity
        if not self.second_moment:
            return direction
        if isinstance(grad, torch.Tensor):
            return self.second_moment.adam_direction(direction, grad, region, dry_run=dry_run)
        vectors = torch.from_numpy(direction), torch.from_numpy(grad)
        return self.second_moment.adam_direction(*vectors, region, dry_run=dry_run).numpy()
