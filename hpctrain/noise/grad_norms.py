"""Measure this rank's squared gradient norms during the backward pass.

If the step's loss is a mean over the B samples of a replica, the backward pass leaves

    G = sum of a rank's b samples' gradients / B,   so   b |g|² = B² |G|² / b   for their mean g.

The rank's gradient is measured bucket by bucket, as the backward pass completes each and before the
gradient exchange modifies it. On some steps the micro-batches are measured too, by hooks that see
each gradient before it is accumulated. That needs no second buffer and no extra pass.

With an `OptimizerMetric`, these norms and the sketch are those of the scaled gradient.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from hpctrain.noise.gradient_sketches import GradientRandomProjection
from hpctrain.noise.optimizer_metric import OptimizerMetric
from hpctrain.params import vector_ops
from hpctrain.params.complex_tensors import view_as_real_if_complex
from hpctrain.params.flat import FlatModel


@dataclass(frozen=True)
class SquaredGradNormSums:
    """One rank's squared gradient norms in one step, weighted by their sample counts.

    They are summed over all ranks to estimate the gradient noise.
    """

    groups: float = 0.0
    """Number of gradient groups that this rank contributes: 1 if it had samples, else 0."""
    weighted_sq: float = 0.0
    """The rank's sample count b times the squared norm of its mean gradient g: b |g|²."""
    pieces: float = 0.0
    """Number of micro-batches that were measured individually."""
    piece_weighted_sq: float = 0.0
    """Sum of b |g|² over the individually measured micro-batches."""


class GradNormMeter:
    """Accumulates one step's squared gradient norms through hooks in the backward pass.

    Args:
        flat: The model.
        metric: Scales the gradients before they are measured; None for the Euclidean norm.
    """

    def __init__(self, flat: FlatModel, metric: OptimizerMetric | None = None) -> None:
        self._flat = flat
        self._metric = metric
        self.elapsed_s = 0.0
        """Total seconds spent measuring."""
        self._sketch: GradientRandomProjection | None = None
        self._measured_ranges: list[tuple[int, int]] = []
        self._bucket_sq: list[Tensor] = []
        self._micro_batch_sq: list[Tensor] = []
        self._micro_batch_weight = 0.0
        self.n_micro_batches = 0
        """Number of micro-batches that were measured individually in this step."""
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._batch_replica = 0

    def install_backward_hooks(
        self,
        batch_replica: int,
        *,
        pieces: bool = False,
        sketch: GradientRandomProjection | None = None,
    ) -> None:
        """Install the backward hooks that measure the next step's squared gradient norms.

        Args:
            batch_replica: Number of samples in the step, over the ranks of the replica.
            pieces: Also measure each micro-batch individually.
            sketch: A sketch that gets the rank's gradient, whose norm is then not measured.
        """
        self._batch_replica = batch_replica
        self._sketch = sketch
        self._measured_ranges = []
        self._bucket_sq = []
        self._micro_batch_sq = []
        self.n_micro_batches = 0

        self._flat.on_ready = self._record_bucket_norm
        if self._metric is not None:
            self._metric.begin_step()
        if pieces:
            self._hooks = [
                p.register_hook(partial(self._record_micro_batch_norm, position))
                for position, p in enumerate(self._flat.parameters)
            ]

    def begin_micro_batch(self, samples: int) -> None:
        """Set the next micro-batch's sample count, which weights its squared gradient norm."""
        if self._hooks:  # only on steps whose micro-batches are measured
            self.n_micro_batches += 1
            # B² / b turns the |G|² of this backward pass into b |g|².
            self._micro_batch_weight = self._batch_replica**2 / samples

    def remove_hooks_and_get_norms(self) -> Tensor:
        """Remove the backward hooks at the end of a step, and return the squared gradient norms.

        Returns:
            (2,) float64 on the gradient's device, without a host sync: the squared norm of this
            rank's gradient (0 with a sketch), and the weighted sum of its micro-batches' squared
            norms.
        """
        began = time.perf_counter()
        self._record_remaining_ranges()
        self._flat.on_ready = None
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

        zero = self._flat.grads_P.new_zeros((), dtype=torch.float64)
        rank_sq = _sum_scalars(self._bucket_sq, zero)
        micro_batch_sq = _sum_scalars(self._micro_batch_sq, zero)
        sums = torch.stack([rank_sq, micro_batch_sq])
        self.elapsed_s += time.perf_counter() - began
        return sums

    def squared_grad_norm(self) -> Tensor:
        """Return the flat gradient's squared Euclidean norm as (1,) float64 on its device."""
        began = time.perf_counter()
        square = _squared_norm(self._flat.grads_P).view(1)
        self.elapsed_s += time.perf_counter() - began
        return square

    def squared_grad_norm_in_metric(self) -> Tensor:
        """Return the flat gradient's squared norm in the metric as (1,) float64 on its device."""
        began = time.perf_counter()
        blocks = self._gradient_in_metric(0, self._flat.n_params)
        block_squares = [_squared_norm(block) for _, block in blocks]
        square = torch.stack(block_squares).sum().view(1)
        self.elapsed_s += time.perf_counter() - began
        return square

    def _gradient_in_metric(self, start: int, stop: int) -> Iterable[tuple[int, Tensor]]:
        """Return the gradient's elements [start, stop) in the metric, as (offset, block) pairs."""
        if self._metric is None:
            return self._flat.gradient_parts(start, stop)
        return self._metric.iter_scaled_blocks(start, stop)

    def _record_remaining_ranges(self) -> None:
        """Measure the parts of the gradient that no backward pass has reported as complete.

        There are such parts if parameters are unused, or if this rank has no samples.
        """
        measured_until = 0
        for start, stop in sorted(self._measured_ranges):
            if measured_until < start:
                self._record_bucket_norm(measured_until, start)
            measured_until = stop
        if measured_until < self._flat.n_params:
            self._record_bucket_norm(measured_until, self._flat.n_params)

    def _record_bucket_norm(self, start: int, stop: int) -> None:
        """Record the squared norm of a gradient bucket that the backward pass has completed.

        In a step with a random projection (sketch), that replaces the norm.
        """
        began = time.perf_counter()
        self._measured_ranges.append((start, stop))
        for offset, block in self._gradient_in_metric(start, stop):
            if self._sketch is None:
                self._bucket_sq.append(_squared_norm(block))
            else:
                self._sketch.add_gradient_slice(offset, block)
        self.elapsed_s += time.perf_counter() - began

    def _record_micro_batch_norm(self, position: int, grad: Tensor) -> None:
        """Record the weighted squared norm of one parameter's gradient before it is accumulated."""
        began = time.perf_counter()
        dense = grad.to_dense() if grad.is_sparse else grad
        dense = view_as_real_if_complex(dense)
        if self._metric is not None:
            dense = self._metric.scale_parameter_gradient(position, dense)
        square = _squared_norm(dense.flatten())
        self._micro_batch_sq.append(square * self._micro_batch_weight)
        self.elapsed_s += time.perf_counter() - began


def _sum_scalars(scalars: list[Tensor], zero: Tensor) -> Tensor:
    """Return the sum of scalar tensors on their device, or `zero` if there are none."""
    if not scalars:
        return zero
    return torch.stack(scalars).sum()


def _squared_norm(vector: Tensor) -> Tensor:
    """Return the squared Euclidean norm of a vector as a float64 scalar tensor."""
    return vector_ops.dot(vector, vector)
