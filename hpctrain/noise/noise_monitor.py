"""Measure the gradient noise during training, with the estimator from `estimator_choice.py`.

The data gradient is measured before compression, clipping, weight decay and penalties. The time
spent measuring is tracked too. If it exceeds 1 % of the step time, only every second, fourth, ...
step is measured, unless `batch.measure = "on"` requires all or the policy follows a schedule. When
a batch is split in two for the measurement, both halves count as compute time.

With one group per rank, a step makes these calls (in the symbols of `noise_scale_estimate.py`):

    begin_step, end_backward    measure this rank's gradient g_j, before the gradient exchange
    read_grad_norms             returns b_j |g_j|², which `control/control_plane.py` sums over ranks
    measure_reduced_grad_norm   measures |gbar|², after the gradient exchange
    record_reduced_grad_norms   adds the step's s2 and mu2 to the running average

Sketches (random projections of gradients) have their own all-reduce, which `end_backward` starts.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from hpctrain.data.loading.loader import MicroBatches, RankBatch
from hpctrain.noise.data_skew import within_rank_grad_variance
from hpctrain.noise.estimator_choice import NoiseEstimatorKind
from hpctrain.noise.grad_norms import GradNormMeter, SquaredGradNormSums
from hpctrain.noise.gradient_sketches import SEED_STRIDE, GradientRandomProjection
from hpctrain.noise.noise_history import NoiseHistory
from hpctrain.noise.noise_scale_estimate import GroupSums
from hpctrain.noise.optimizer_metric import WARMUP_STEPS, OptimizerMetric
from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.pinned_memory import AsyncHostCopy

SPLIT_INTERVAL = 8
"""On a single rank, every this many measured steps the batch is split to estimate the noise."""
SKEW_INTERVAL = 64
"""Every this many measured steps, the noise between a rank's micro-batches is measured too."""


@dataclass
class StepGradNormMeasurement:
    """One step's measured squared gradient norms, which may still be copying from GPU to host."""

    host_values: AsyncHostCopy
    """Host copy of the caller's extra values, followed by the measured squared norms."""
    measured: bool = False
    weight: float = 0.0
    """Factor that converts this rank's squared gradient norm to b |g|²; 0 without samples."""
    n_micro_batches: int = 0
    """Number of micro-batches that were measured individually."""
    mean_sq: AsyncHostCopy | None = None
    """Squared norms of the mean gradient after the gradient exchange.

    The first element is the Euclidean norm. A second element holds the norm in the optimizer's
    metric, if this step measures the noise in that metric and `form` is "groups".
    """


class GradientNoiseMonitor(NoiseHistory):
    """Estimates the gradient noise scale during training, from gradient norms taken at each step.

    Construction is collective.

    Args:
        form: The estimator to use, from `choose_noise_estimator`.
        comm: The communicator of all ranks.
        flat: The model.
        seed: Seed of the sketches; identical on all ranks.
        sketch_every: Number of measured steps between two sketches.
        throttled: Measure less often if measuring takes too much time.
        metric: The optimizer's metric, to measure in; None for the Euclidean one.
        scheduled: Measure at the steps of `scheduled_interval`, whatever time that takes.
    """

    def __init__(
        self,
        form: NoiseEstimatorKind,
        comm: Communicator,
        flat: FlatModel,
        seed: int,
        *,
        sketch_every: int = 4,
        throttled: bool = True,
        metric: OptimizerMetric | None = None,
        scheduled: bool = False,
    ) -> None:
        super().__init__(
            form, comm, throttled=throttled, scaled=metric is not None, scheduled=scheduled
        )
        self._seed = seed
        # The estimators that cost a further pass or message never run at every step.
        if form == "pieces":
            self._shortest_interval = SPLIT_INTERVAL
        elif form == "sketch":
            self._shortest_interval = sketch_every
        else:
            self._shortest_interval = 1
        self._meter = GradNormMeter(flat, metric)
        self._sketch: GradientRandomProjection | None = None
        self._measuring = False
        no_values = AsyncHostCopy(torch.empty(0, dtype=torch.float32))
        self.current_step = StepGradNormMeasurement(no_values)
        """The step that `read_grad_norms` and the methods after it refer to: the latest one, unless
        the caller assigns another.
        """

    @property
    def elapsed_s(self) -> float:
        """Total seconds that this rank has spent measuring the gradient noise."""
        return self._meter.elapsed_s + self._estimating_s

    def begin_step(self, step: int, batch: RankBatch) -> MicroBatches | tuple[()]:
        """Start measuring this step's gradient noise if due, and return the micro-batches to run.

        A single rank may split its batch in two. Collective when it awaits a sketch's all-reduce.
        """
        self._follow_schedule(step, self._shortest_interval)
        self._measuring = self._is_measurement_due(step)
        if not self._measuring:
            return batch.micro_batches

        if self._reducer is not None:
            self._add_last_sketch()
            # All ranks need the same signs, or their sketches could not be summed.
            self._sketch = GradientRandomProjection(self._seed * SEED_STRIDE + step)
        self._meter.install_backward_hooks(
            batch.batch_replica,
            pieces=self._measures_micro_batches(step),
            sketch=self._sketch,
        )

        # A variance needs two groups. Each half keeps two samples, as batch normalization requires.
        micro_batches = batch.micro_batches
        may_split = self.form == "pieces" and batch.batch_local >= 4
        if may_split and isinstance(micro_batches, MicroBatches) and len(micro_batches) == 1:
            return micro_batches.as_two_micro_batches()
        return micro_batches

    def _is_measurement_due(self, step: int) -> bool:
        """Return True if this step is measured; the same on all ranks."""
        if self.form == "off":
            return False
        if self._scaled and step < WARMUP_STEPS:
            return False  # the optimizer's second moments are not reliable yet
        interval = self._throttle.interval * self._shortest_interval
        return step % interval == 0

    def _measures_micro_batches(self, step: int) -> bool:
        """Return True if a measured step also needs the gradient norm of each micro-batch."""
        # With one group per rank, only the data skew test needs micro-batch norms.
        if self.form == "groups":
            interval = self._throttle.interval * SKEW_INTERVAL
            return step % interval == 0
        return self.form == "pieces"

    def begin_micro_batch(self, samples: int) -> None:
        """Set the next micro-batch's sample count, which weights its gradient norm. Local."""
        self._meter.begin_micro_batch(samples)

    def end_backward(self, batch: RankBatch, extras: Tensor) -> None:
        """Finish measuring the gradient norms after a step's last backward pass.

        It starts copying them to the host without blocking.

        Collective when it starts the all-reduce of a sketch.

        Args:
            batch: The step's batch.
            extras: (N,) float64 values on the device to copy to the host in the same transfer.
        """
        if self._measuring:
            squared_norms = self._meter.remove_hooks_and_get_norms()
            extras = torch.cat([extras, squared_norms])
        weight = 0.0
        if batch.batch_local:
            # The loss was divided by the replica's samples, not this rank's; see `grad_norms.py`.
            weight = batch.batch_replica**2 / batch.batch_local
        self.current_step = StepGradNormMeasurement(
            host_values=AsyncHostCopy(extras),
            measured=self._measuring,
            weight=weight,
            n_micro_batches=self._meter.n_micro_batches,
        )

        if self._reducer is None:
            return
        self._reducer.send_copied_sketch()  # a GPU's sketch of the previous step
        if self._sketch is not None:
            self._reducer.start_allreduce(self._sketch, batch.batch_replica, batch.batch_local)
            self._sketch = None

    def measure_reduced_grad_norm(self, *, needed: bool = False) -> Tensor | None:
        """Measure the squared norm of the gradient after it was averaged over the ranks. Local.

        Args:
            needed: Compute it even if the noise measurement does not need it.

        Returns:
            The squared Euclidean norm, whatever the metric of the noise, as (1,) float64 on the
            gradient's device; None if it is not computed.
        """
        for_noise = self._measuring and self.form == "groups"
        if not needed and not for_noise:
            return None
        euclidean_sq = self._meter.squared_grad_norm()
        squares = euclidean_sq
        if for_noise and self._scaled:
            metric_sq = self._meter.squared_grad_norm_in_metric()
            squares = torch.cat([euclidean_sq, metric_sq])
        self.current_step.mean_sq = AsyncHostCopy(squares)
        return euclidean_sq

    def read_grad_norms(self) -> tuple[list[float], SquaredGradNormSums]:
        """Return this rank's squared gradient norms for the step, once they are on the host.

        They are the second result. The first is the extra values that were passed to `end_backward`
        to be copied along with them.

        On a GPU this is the one host sync, which includes waiting for the gradient exchange if
        `measure_reduced_grad_norm` was called first. Local.
        """
        step = self.current_step
        if step.mean_sq is not None:
            # This copy was enqueued last, so one wait covers both.
            step.mean_sq.wait_and_get_tensor()
        numbers: list[float] = step.host_values.wait_and_get_tensor().tolist()
        if not step.measured:
            return numbers, SquaredGradNormSums()
        *extras, rank_sq, micro_batch_sq = numbers
        # Contribute zeros if the sums are sent in the sketch's own all-reduce, or if this rank has
        # no samples.
        if self.form == "sketch" or not step.weight:
            return extras, SquaredGradNormSums()
        return extras, SquaredGradNormSums(
            groups=1.0,
            weighted_sq=step.weight * rank_sq,
            pieces=step.n_micro_batches,
            piece_weighted_sq=micro_batch_sq,
        )

    @property
    def reduced_grad_is_finite(self) -> bool:
        """False if the all-reduced gradient's norm was measured and is inf or NaN, else True."""
        mean_sq = self.current_step.mean_sq
        if mean_sq is None:
            return True
        euclidean_sq = mean_sq.wait_and_get_tensor()[0]
        return math.isfinite(euclidean_sq)

    def record_reduced_grad_norms(self, sums: SummedStepStats, samples: int) -> GroupSums | None:
        """Add a step's all-reduced gradient statistics to the noise estimate, and return them.

        Call it after `measure_reduced_grad_norm`. Local.

        Args:
            sums: The step's statistics, summed over the ranks of the replica.
            samples: Number of samples in the step.

        Returns:
            None if the step was not measured by ranks or micro-batches.
        """
        if not self.current_step.measured or self.form in ("off", "sketch"):
            return None
        if self.form == "pieces":
            return self._record_micro_batch_groups(sums, samples)
        return self._record_rank_groups(sums, samples)

    def _record_micro_batch_groups(self, sums: SummedStepStats, samples: int) -> GroupSums | None:
        """Add a single rank's step to the estimate, with its micro-batches as the groups."""
        if sums.pieces < 2:  # the batch was too small to split
            return None
        # The only rank's gradient is the mean gradient, so its b |g|² is B |gbar|².
        mean_sq = sums.weighted_sq / samples
        group_sums = GroupSums(sums.pieces, samples, sums.piece_weighted_sq, mean_sq)
        self._add_to_noise_average(group_sums)
        return group_sums

    def _record_rank_groups(self, sums: SummedStepStats, samples: int) -> GroupSums | None:
        """Add a step to the estimate, with the ranks as the groups."""
        if sums.groups < 2:  # a short batch may reach only one rank
            return None
        assert self.current_step.mean_sq is not None, "measure_reduced_grad_norm comes first"
        # The last element is the squared norm in the metric that the noise is measured in.
        mean_sq = float(self.current_step.mean_sq.wait_and_get_tensor()[-1])
        group_sums = GroupSums(sums.groups, samples, sums.weighted_sq, mean_sq)
        self._add_to_noise_average(group_sums)

        # Several micro-batches on a rank give a second variance, which data skew does not inflate.
        if sums.pieces > sums.groups:
            within_ranks = within_rank_grad_variance(
                sums.piece_weighted_sq, sums.weighted_sq, sums.pieces, sums.groups
            )
            between_ranks, _ = group_sums.moments()
            self._skew_history.append((between_ranks, within_ranks))
            self._update_data_skew()
        return group_sums
