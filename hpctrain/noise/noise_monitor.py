"""Measure the gradient noise during training, with the estimator from `estimator_choice.py`.

The data gradient is measured before compression, clipping, weight decay and penalties. The time
spent measuring is tracked too. If it exceeds 1 % of the step time, only every second, fourth, ...
step is measured, unless `batch.measure = "on"` requires all. When a batch is split in two for the
measurement, both halves count as compute time.
"""

from __future__ import annotations

import math
import time
from collections import deque
from dataclasses import asdict, dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from hpctrain.data.loader import MicroBatches, RankBatch
from hpctrain.models.flat import FlatModel
from hpctrain.noise.data_skew import DataSkew, estimate_rank_data_skew, within_rank_grad_variance
from hpctrain.noise.estimator_choice import NoiseEstimatorKind
from hpctrain.noise.grad_norms import GradNormMeter, SquaredGradNormSums
from hpctrain.noise.gradient_sketches import GradientProjectionAllreduce, GradientRandomProjection
from hpctrain.noise.noise_scale_estimate import GroupSums, NoiseEstimate
from hpctrain.noise.optimizer_metric import WARMUP_STEPS, OptimizerMetric
from hpctrain.noise.running_average import NoiseAverage
from hpctrain.state import Counter, Placed, State
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.pinned_memory import AsyncHostCopy

COST_LIMIT = 0.01
"""Maximum fraction of the step time that measuring the gradient noise may take."""
MAX_INTERVAL = 64
"""Maximum number of steps between two measured steps."""


@dataclass
class NoiseMeasurementThrottle:
    """Adapts how often the gradient noise is measured, to limit its share of the step time. Local.

    The limit is `COST_LIMIT`.
    """

    interval: int = 1
    """Number of steps between two measured steps."""
    cost_fraction: float = 0.0
    """Fraction of the step time spent measuring, over the last `_WINDOW_STEPS` steps."""
    _window_start: SummedStepStats | None = None

    _WINDOW_STEPS: ClassVar[int] = 50

    def update_interval(self, sums: SummedStepStats, ranks: int) -> None:
        """Adjust the number of steps between gradient noise measurements to their time cost.

        It uses all-reduced timings, so the result is identical on all ranks.
        """
        if self._window_start is None:
            self._window_start = sums
            return
        if sums.steps_timed - self._window_start.steps_timed < self._WINDOW_STEPS * ranks:
            return
        spent_s = sums.measure_s - self._window_start.measure_s
        self.cost_fraction = spent_s / max(sums.step_s - self._window_start.step_s, 1e-9)
        self._window_start = sums
        cost = self.cost_fraction * self.interval  # the share if every step were measured
        if self.cost_fraction > COST_LIMIT:
            while cost > COST_LIMIT * self.interval and self.interval < MAX_INTERVAL:
                self.interval *= 2
        elif self.interval > 1 and self.cost_fraction < COST_LIMIT / 4:
            self.interval //= 2


SPLIT_INTERVAL = 8
"""On a single rank, every this many measured steps the batch is split to estimate the noise."""
SKEW_INTERVAL = 64
"""Every this many measured steps, the noise between a rank's micro-batches is measured too."""
_SKEW_HISTORY = 64
"""Number of recent within-rank noise measurements that are kept for the data skew test."""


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
    """Squared norms of the mean gradient after the gradient exchange: first the Euclidean one, last
    the one in the metric of the noise. They are one element unless both are needed and differ.
    """


class GradientNoiseMonitor:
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
    ) -> None:
        self.form, self.comm, self._seed = form, comm, seed
        self._sketch_every, self._throttled = sketch_every, throttled
        self._meter, self._scaled = GradNormMeter(flat, metric), metric is not None
        self._reducer = GradientProjectionAllreduce(comm) if form == "sketch" else None
        self._sketch: GradientRandomProjection | None = None
        self._pending_sums: GroupSums | None = None
        self._measuring = False
        self.current_step = StepGradNormMeasurement(AsyncHostCopy(torch.empty(0)))
        """The step that `read` and the methods after it refer to: the latest one, unless the caller
        assigns another.
        """
        self._average = NoiseAverage()
        self._skew: DataSkew | None = None
        self._skew_history: deque[tuple[float, float]] = deque(maxlen=_SKEW_HISTORY)
        """The recent (between-rank, within-rank) noise measurements."""
        self._throttle = NoiseMeasurementThrottle()
        self.latest: GroupSums | None = None
        """Gradient statistics of the last measured step, without averaging."""
        self.samples = 0
        """Number of samples in the last step over the replica's ranks, whether measured or not."""

    @property
    def elapsed_s(self) -> float:
        """Total seconds that this rank has spent measuring the gradient noise."""
        return self._meter.elapsed_s

    def estimate_noise_scale(self) -> NoiseEstimate | None:
        """Return the current gradient noise estimate, or None if there are too few steps.

        The result is identical on all ranks up to rounding. Local.
        """
        began = time.perf_counter()
        estimate = self._average.estimate()
        self._meter.elapsed_s += time.perf_counter() - began
        return estimate

    def begin_step(self, step: int, batch: RankBatch) -> MicroBatches | tuple[()]:
        """Start measuring this step's gradient noise if due, and return the micro-batches to run.

        A single rank may split its batch in two. Collective when it awaits a sketch's all-reduce.
        """
        every = self._throttle.interval
        nth, rest = divmod(step, every)
        pieces_every = {"pieces": SPLIT_INTERVAL, "groups": SKEW_INTERVAL}
        pieces = self.form in pieces_every and nth % pieces_every[self.form] == 0
        sketch = nth % self._sketch_every == 0
        due = {"off": False, "groups": True, "pieces": pieces, "sketch": sketch}
        too_early = self._scaled and step < WARMUP_STEPS
        self._measuring = rest == 0 and due[self.form] and not too_early
        if not self._measuring:
            return batch.micro_batches
        if self._reducer is not None:
            self.finish_pending()
            if self._pending_sums is not None:
                self._add_to_noise_average(self._pending_sums)
                self._pending_sums = None
            self._sketch = GradientRandomProjection(self._seed * 1_000_003 + step)
        self._meter.install_backward_hooks(batch.batch_replica, pieces=pieces, sketch=self._sketch)
        micro_batches = batch.micro_batches
        divides = self.form == "pieces" and batch.batch_local > 3  # a half has 2 samples or more
        if divides and isinstance(micro_batches, MicroBatches) and len(micro_batches) == 1:
            return micro_batches.as_two_micro_batches()
        return micro_batches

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
        self.samples = batch.batch_replica
        if self._measuring:
            extras = torch.cat([extras, self._meter.remove_hooks_and_get_norms()])
        weight = batch.batch_replica**2 / batch.batch_local if batch.batch_local else 0.0
        values = AsyncHostCopy(extras)
        self.current_step = StepGradNormMeasurement(
            values, self._measuring, weight, self._meter.n_micro_batches
        )
        if self._reducer is not None and self._sketch is not None:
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
        squares = square = self._meter.squared_grad_norm()
        if for_noise and self._scaled:
            squares = torch.cat([square, self._meter.squared_grad_norm_in_metric()])
        self.current_step.mean_sq = AsyncHostCopy(squares)
        return square

    def read_grad_norms(self) -> tuple[list[float], SquaredGradNormSums]:
        """Return this rank's squared gradient norms for the step, once they are on the host.

        They are the second result. The first is the extra values that were passed to `end_backward`
        to be copied along with them.

        On a GPU this is the one host sync, which includes waiting for the gradient exchange if
        `measure_reduced_grad_norm` was called first. Local.
        """
        step = self.current_step
        if step.mean_sq is not None:
            step.mean_sq.wait_and_get_tensor()
        numbers: list[float] = step.host_values.wait_and_get_tensor().tolist()
        if not step.measured:
            return numbers, SquaredGradNormSums()
        *extras, rank_sq, piece_sq = numbers
        if self.form == "sketch" or not step.weight:
            return extras, SquaredGradNormSums()
        return extras, SquaredGradNormSums(
            1.0, step.weight * rank_sq, step.n_micro_batches, piece_sq
        )

    @property
    def reduced_grad_is_finite(self) -> bool:
        """False if the all-reduced gradient's norm was measured and is inf or NaN, else True."""
        return self.current_step.mean_sq is None or math.isfinite(
            self.current_step.mean_sq.wait_and_get_tensor()[0]
        )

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
        groups, weighted_sq = sums.groups, sums.weighted_sq
        if self.form == "pieces":
            groups, weighted_sq = sums.pieces, sums.piece_weighted_sq
        if groups < 2:
            return None
        mean_sq = sums.weighted_sq / samples
        if self.form == "groups":
            assert self.current_step.mean_sq is not None, "after_exchange comes first"
            mean_sq = float(self.current_step.mean_sq.wait_and_get_tensor()[-1])
        group_sums = GroupSums(groups, samples, weighted_sq, mean_sq)
        self._add_to_noise_average(group_sums)
        if self.form == "groups" and sums.pieces > groups:
            within = within_rank_grad_variance(
                sums.piece_weighted_sq, weighted_sq, sums.pieces, groups
            )
            self._skew_history.append((group_sums.moments()[0], within))
            self._update_data_skew()
        return group_sums

    def adjust_measuring_interval(self, sums: SummedStepStats) -> None:
        """Measure the gradient noise less or more often, depending on its time cost. Local.

        The cost comes from the all-reduced timings in `sums`.
        """
        if self._throttled:
            self._throttle.update_interval(sums, self.comm.size)

    def finish_pending(self) -> None:
        """Wait for the all-reduce of the gradients' random projections, if one is in flight.

        Its result enters the noise estimate only when the next projection (sketch) is due.
        Collective.
        """
        sums = self._reducer.wait_for_gradient_stats() if self._reducer is not None else None
        if sums is not None and sums.groups >= 2:
            self._pending_sums = sums

    def collect_metrics(self) -> dict[str, float | None]:
        """Return the gradient noise metrics for metrics.jsonl. Local."""
        estimate = self.estimate_noise_scale()
        if estimate is None:
            return {}
        return {
            "bs_bound": estimate.b_s if estimate.resolved else None,
            "bs_low": estimate.low,
            "bs_high": estimate.high if estimate.resolved else None,
            "noise_s2": estimate.s2,
            "noise_mu2": estimate.mu2,
            "data_skew": self._skew.ratio if self._skew else None,
            "measure_share": self._throttle.cost_fraction,
            "measure_every": self._throttle.interval,
        }

    def collect_warnings(self) -> list[str]:
        """Return a warning for the user if the ranks' data distributions differ. Local."""
        if self._skew is None or not self._skew.skewed:
            return []
        return [
            "gradients differ more between ranks than inside them: ranks do not see the same data "
            "(sorted or partitioned?), and the measured B_S is too large"
        ]

    def state(self) -> State:
        """Return the history of gradient noise measurements to save in a checkpoint.

        Call it after `finish_pending`. Local.
        """
        history = torch.tensor(list(self._skew_history), dtype=torch.float64).view(-1, 2)
        counters: dict[str, Counter] = {"every": self._throttle.interval}
        if self._scaled:
            counters["metric"] = "optimizer"
        for name, sums in (("arrived", self._pending_sums), ("latest", self.latest)):
            if sums is not None:
                counters |= {f"{name}.{key}": value for key, value in asdict(sums).items()}
        state = State({"looks": Placed(history)}, counters)
        average = State.nested({"average": self._average.state()})
        return State(state.tensors | average.tensors, state.counters | average.counters)

    def load_state(self, state: State) -> None:
        """Restore the gradient noise measurements and their interval from a checkpoint. Local.

        Measurements in another metric are not restored, so the estimate starts anew.
        """
        if (state.counters.get("metric") == "optimizer") != self._scaled:
            return
        self._average.load_state(state.below("average"))
        self._skew_history.clear()
        self._skew_history.extend((b, i) for b, i in state.tensors["looks"].tensor.tolist())
        self._update_data_skew()
        self._throttle.interval = int(state.counters["every"] or 1)
        self._pending_sums = _grad_stats_from_checkpoint(state.below("arrived"))
        self.latest = _grad_stats_from_checkpoint(state.below("latest"))

    def _update_data_skew(self) -> None:
        """Re-estimate how much the ranks' data distributions differ (the data skew).

        It compares the recent gradient noise between ranks with that between one rank's
        micro-batches.
        """
        between_n, within_n = np.array(self._skew_history).reshape(-1, 2).T
        self._skew = estimate_rank_data_skew(between_n, within_n)

    def _add_to_noise_average(self, sums: GroupSums) -> None:
        self._average.add(sums)
        self.latest = sums


def _grad_stats_from_checkpoint(state: State) -> GroupSums | None:
    counters = {name: float(value or 0.0) for name, value in state.counters.items()}
    return GroupSums(**counters) if counters else None
