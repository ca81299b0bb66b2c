"""Measure this rank's squared gradient norms during the backward pass. Local.

If the step's loss is a mean over the B samples of a replica, the backward pass leaves

    G = sum of a rank's b samples' gradients / B,   so   b |g|² = B² |G|² / b   for their mean g.

The rank's gradient is measured bucket by bucket, as the backward pass completes each and before the
gradient exchange modifies it. On some steps the micro-batches are measured too, by hooks that see
each gradient before it is accumulated. That needs no second buffer and no extra pass.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from hpctrain.models import vector_ops
from hpctrain.models.flat import FlatModel
from hpctrain.noise.gradient_sketches import Sketch


@dataclass(frozen=True)
class Squares:
    """One rank's weighted squared gradient norms for one step, to be summed over ranks."""

    groups: float = 0.0
    """Number of gradient groups that this rank contributes: 1 if it had samples, else 0."""
    weighted_sq: float = 0.0
    """The rank's sample count b times the squared norm of its mean gradient g: b |g|²."""
    pieces: float = 0.0
    """Number of micro-batches that were measured individually."""
    piece_weighted_sq: float = 0.0
    """Sum of b |g|² over the individually measured micro-batches."""


class GradientMeter:
    """Accumulates one step's squared gradient norms through hooks in the backward pass.

    Args:
        flat: The model.
    """

    def __init__(self, flat: FlatModel) -> None:
        self._flat = flat
        self.seconds = 0.0
        """Total seconds spent measuring."""
        self._sketch: Sketch | None = None
        self._seen: list[tuple[int, int]] = []
        self._whole_sq: list[Tensor] = []
        self._piece_sq: list[Tensor] = []
        self._piece_weight = 0.0
        self.pieces = 0
        """Number of micro-batches that were measured individually in this step."""
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._batch_replica = 0

    def begin(
        self, batch_replica: int, *, pieces: bool = False, sketch: Sketch | None = None
    ) -> None:
        """Install the hooks that measure the next step's gradient.

        Args:
            batch_replica: Number of samples in the step, over the ranks of the replica.
            pieces: Also measure each micro-batch individually.
            sketch: A sketch to add the gradient to as well.
        """
        self._batch_replica, self._sketch = batch_replica, sketch
        self._seen, self._whole_sq, self._piece_sq, self.pieces = [], [], [], 0
        self._flat.on_ready = self._see
        if pieces:
            self._hooks = [p.register_hook(self._see_piece) for p in self._flat.parameters]

    def piece(self, samples: int) -> None:
        """Set the number of samples in the next backward pass, which weights its squared norm."""
        if self._hooks:
            self.pieces += 1
            self._piece_weight = self._batch_replica**2 / samples

    def end(self) -> Tensor:
        """Remove the hooks after the step's last backward pass, and return the measured norms.

        Returns:
            (2,) float64 on the gradient's device, without a host sync: the squared norm of this
            rank's gradient, and the weighted sum of its micro-batches' squared norms.
        """
        began = time.perf_counter()
        offset = 0
        for start, stop in [*sorted(self._seen), (self._flat.n_params,) * 2]:
            if offset < start:  # not reached by any backward pass: unused parameters, or no samples
                self._see(offset, start)
            offset = stop
        self._flat.on_ready = None
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        zero = self._flat.grads_P.new_zeros((), dtype=torch.float64)
        sums = torch.stack([_total(self._whole_sq, zero), _total(self._piece_sq, zero)])
        self.seconds += time.perf_counter() - began
        return sums

    def mean_sq(self) -> Tensor:
        """Return the squared norm of the current flat gradient as (1,) float64 on its device."""
        began = time.perf_counter()
        square = _square(self._flat.grads_P).view(1)
        self.seconds += time.perf_counter() - began
        return square

    def _see(self, start: int, stop: int) -> None:
        """Record the squared norm of a completed range of the flat gradient, and sketch it."""
        began = time.perf_counter()
        part = self._flat.grads_P[start:stop]
        self._seen.append((start, stop))
        self._whole_sq.append(_square(part))
        if self._sketch is not None:
            self._sketch.add(start, part)
        self.seconds += time.perf_counter() - began

    def _see_piece(self, grad: Tensor) -> None:
        """Record the weighted squared norm of one parameter's gradient before it is accumulated."""
        began = time.perf_counter()
        dense = grad.to_dense() if grad.is_sparse else grad
        self._piece_sq.append(_square(dense.flatten()) * self._piece_weight)
        self.seconds += time.perf_counter() - began


def _square(vector: Tensor) -> Tensor:
    """Return the squared Euclidean norm of a vector as a float64 scalar tensor."""
    return vector_ops.dot(vector, vector)


def _total(parts: Sequence[Tensor], default: Tensor) -> Tensor:
    return torch.stack(list(parts)).sum() if parts else default
