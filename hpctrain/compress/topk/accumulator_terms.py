"""Describes the sum of residual and gradient that top-k computes while it selects.

The gradient may be "borrowed": read where autograd or DDP has left it, instead of being copied.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from hpctrain.compress.topk.adam_second_moment import AdamSecondMoment


@dataclass(frozen=True)
class BorrowedGradient:
    """A float32 gradient vector that is stored in several separate arrays."""

    parts: dict[int, np.ndarray]
    """The contiguous parts, keyed by their offsets in the vector, in ascending order."""
    scale: float = 1.0
    """The factor by which the parts are multiplied when they are read."""

    def __len__(self) -> int:
        return sum(len(part_N) for part_N in self.parts.values())

    def read(self, region: slice) -> np.ndarray:
        """Return a scaled copy of a slice of the vector."""
        first, stop, stride = region.indices(len(self))
        slices = []
        for start, part_N in self.parts.items():
            offset = first - start
            if offset < 0:  # the slice has begun in an earlier part
                offset %= stride
            slices.append(part_N[offset : max(stop - start, 0) : stride])
        values_K: np.ndarray = np.concatenate(slices)
        if self.scale != 1.0:
            values_K *= np.float32(self.scale)
        return values_K


@dataclass(frozen=True)
class AccumulatorTerms:
    """The inputs of one step's accumulator, whose formulas are in `error_feedback.py`.

    All vectors are contiguous and float32. Those that the step does not use are empty.
    """

    gradient: BorrowedGradient
    peer_grads: Sequence[np.ndarray]
    params_N: np.ndarray
    velocity_N: np.ndarray
    next_velocity_N: np.ndarray
    """Receives the new velocity. The old one stays intact, as the step may still be discarded."""
    residual_N: np.ndarray
    clip: float
    weight_decay: float
    momentum: float
    nesterov: bool
    lr: float
    decay: float
    second_moment: AdamSecondMoment | None

    def compute(self, region: slice, out: np.ndarray | None = None) -> np.ndarray:
        """Return a slice of the accumulator, rounded as `select_numba.py` rounds it.

        With `out`, which receives the result, the new moments are stored too. Without it, the call
        has no side effects. `out` may be the residual's own slice.
        """
        with np.errstate(all="ignore"):  # the selection reports inf and NaN
            direction = self._compute_direction(region, dry_run=out is None)
            acc: np.ndarray
            if len(self.residual_N):  # Algorithm 1 of Alistarh et al.: acc <- residual + lr * d
                residual = self.residual_N[region]
                if self.decay != 1.0:
                    residual = np.float32(self.decay) * residual
                acc = np.add(direction * np.float32(self.lr), residual, out=out)
            else:
                acc = np.multiply(direction, np.float32(self.lr), out=out)
        return acc

    def _compute_direction(self, region: slice, *, dry_run: bool) -> np.ndarray:
        grad = self.gradient.read(region)
        for peer_grad in self.peer_grads:
            grad += peer_grad[region]
        if self.clip != 1.0:
            grad *= np.float32(self.clip)
        if len(self.params_N):
            grad += np.float32(self.weight_decay) * self.params_N[region]

        direction = grad
        if len(self.velocity_N):  # the momentum correction of Lin et al.
            momentum = np.float32(self.momentum)
            out = None if dry_run else self.next_velocity_N[region]
            velocity = np.multiply(self.velocity_N[region], momentum, out=out)
            velocity += grad
            direction = grad + momentum * velocity if self.nesterov else velocity
        if self.second_moment:
            direction = self.second_moment.adam_direction(
                torch.from_numpy(direction), torch.from_numpy(grad), region, dry_run=dry_run
            ).numpy()
        return direction
