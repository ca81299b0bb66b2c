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

from hpctrain.data.loader import Batch, MicroBatches
from hpctrain.models.flat import FlatModel
from hpctrain.noise.data_skew import DataSkew, data_skew, within_ranks
from hpctrain.noise.estimate import GroupSums, NoiseEstimate
from hpctrain.noise.estimator_choice import Form
from hpctrain.noise.grad_norms import GradientMeter, Squares
from hpctrain.noise.gradient_sketches import Sketch, Sketches
from hpctrain.noise.running_average import NoiseAverage
from hpctrain.state import Counter, Placed, State
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_message import Sums
from hpctrain.transport.pinned_memory import HostCopy

COST_LIMIT = 0.01
"""Maximum fraction of the step time that measuring the gradient noise may take."""
SELDOM = 64
"""Maximum number of steps between two measured steps."""


@dataclass
class Throttle:
    """Adapts how often the noise is measured, to keep its cost below `COST_LIMIT`. Local."""

    every: int = 1
    """Number of steps between two measured steps."""
    share: float = 0.0
    """Fraction of the step time spent measuring, over the last `_OVER` steps."""
    _from: Sums | None = None

    _OVER: ClassVar[int] = 50

    def take_reduced(self, sums: Sums, ranks: int) -> None:
        """Adjust the measuring interval from the all-reduced times, identically on all ranks."""
        if self._from is None:
            self._from = sums
            return
        if sums.steps_timed - self._from.steps_timed < self._OVER * ranks:
            return
        spent_s = sums.measure_s - self._from.measure_s
        self.share = spent_s / max(sums.step_s - self._from.step_s, 1e-9)
        self._from = sums
        cost = self.share * self.every  # the share if every step were measured
        if self.share > COST_LIMIT:
            while cost > COST_LIMIT * self.every and self.every < SELDOM:
                self.every *= 2
        elif self.every > 1 and self.share < COST_LIMIT / 4:
            self.every //= 2


PIECES_EVERY = 8
"""On a single rank, every this many measured steps the batch is split to estimate the noise."""
INSIDE_EVERY = 64
"""Every this many measured steps, the noise between a rank's micro-batches is measured too."""
_LOOKS = 64
"""Number of recent within-rank noise measurements that are kept for the data skew test."""


@dataclass
class MeasuredStep:
    """One step's gradient measurements, which on a GPU may still be copying to the host."""

    numbers: HostCopy
    """Host copy of the caller's extra values, followed by the measured squared norms."""
    measured: bool = False
    weight: float = 0.0
    """Factor that converts this rank's squared gradient norm to b |g|²; 0 without samples."""
    pieces: int = 0
    """Number of micro-batches that were measured individually."""
    mean_sq: HostCopy | None = None
    """Squared norm of the mean gradient after the gradient exchange."""


class Measurement:
    """Measures gradient statistics during training steps and maintains the noise estimate.

    Construction is collective.

    Args:
        form: The estimator to use, from `choose_form`.
        comm: The communicator of all ranks.
        flat: The model.
        seed: Seed of the sketches; identical on all ranks.
        sketch_every: Number of measured steps between two sketches.
        throttled: Measure less often if measuring takes too much time.
    """

    def __init__(
        self,
        form: Form,
        comm: Communicator,
        flat: FlatModel,
        seed: int,
        *,
        sketch_every: int = 4,
        throttled: bool = True,
    ) -> None:
        self.form, self.comm, self._seed = form, comm, seed
        self._sketch_every, self._throttled = sketch_every, throttled
        self._meter = GradientMeter(flat)
        self._sketches = Sketches(comm) if form == "sketch" else None
        self._sketch: Sketch | None = None
        self._arrived: GroupSums | None = None
        self._measuring = False
        self.step = MeasuredStep(HostCopy(torch.empty(0)))
        """The step that `read` and the methods after it refer to: the latest one, unless the caller
        assigns another.
        """
        self._average = NoiseAverage()
        self._skew: DataSkew | None = None
        self._looks: deque[tuple[float, float]] = deque(maxlen=_LOOKS)
        """The recent (between-rank, within-rank) noise measurements."""
        self._throttle = Throttle()
        self.latest: GroupSums | None = None
        """Gradient statistics of the last measured step, without averaging."""
        self.samples = 0
        """Number of samples in the last step over the replica's ranks, whether measured or not."""

    @property
    def seconds(self) -> float:
        """Total seconds that this rank has spent measuring the gradient noise."""
        return self._meter.seconds

    def estimate(self) -> NoiseEstimate | None:
        """Return the current gradient noise estimate, or None if there are too few steps.

        The result is identical on all ranks up to rounding. Local.
        """
        began = time.perf_counter()
        estimate = self._average.estimate()
        self._meter.seconds += time.perf_counter() - began
        return estimate

    def begin(self, step: int, batch: Batch) -> MicroBatches | tuple[()]:
        """Start measuring this step if one is due, and return the micro-batches to run.

        On a single rank this may split the batch in two. Collective when it completes a sketch.
        """
        every = self._throttle.every
        nth, rest = divmod(step, every)
        pieces = (self.form == "pieces" and nth % PIECES_EVERY == 0) or (
            self.form == "groups" and nth % INSIDE_EVERY == 0
        )
        sketch = nth % self._sketch_every == 0
        due = {"off": False, "groups": True, "pieces": pieces, "sketch": sketch}
        self._measuring = rest == 0 and due[self.form]
        if not self._measuring:
            return batch.micro_batches
        if self._sketches is not None:
            self.finish_pending()
            if self._arrived is not None:
                self._take(self._arrived)
                self._arrived = None
            self._sketch = Sketch(self._seed * 1_000_003 + step)
        self._meter.begin(batch.batch_replica, pieces=pieces, sketch=self._sketch)
        micro_batches = batch.micro_batches
        divides = self.form == "pieces" and batch.batch_local > 3  # a half has 2 samples or more
        if divides and isinstance(micro_batches, MicroBatches) and len(micro_batches) == 1:
            return micro_batches.halved()
        return micro_batches

    def piece(self, samples: int) -> None:
        """Declare the number of samples in the next backward pass. Local."""
        self._meter.piece(samples)

    def end(self, batch: Batch, extras: Tensor) -> None:
        """Finish measuring after the last backward pass and start copying results to the host.

        Collective when it starts the all-reduce of a sketch.

        Args:
            batch: The step's batch.
            extras: (N,) float64 values on the device to copy to the host in the same transfer.
        """
        self.samples = batch.batch_replica
        if self._measuring:
            extras = torch.cat([extras, self._meter.end()])
        weight = batch.batch_replica**2 / batch.batch_local if batch.batch_local else 0.0
        self.step = MeasuredStep(HostCopy(extras), self._measuring, weight, self._meter.pieces)
        if self._sketches is not None and self._sketch is not None:
            self._sketches.start(self._sketch, batch.batch_replica, batch.batch_local)
            self._sketch = None

    def after_exchange(self, *, needed: bool = False) -> Tensor | None:
        """Measure the squared norm of the mean gradient after the gradient exchange. Local.

        Args:
            needed: Compute it even if the noise measurement does not need it.

        Returns:
            The squared norm as (1,) float64 on the gradient's device; None if it is not computed.
        """
        if not needed and not (self._measuring and self.form == "groups"):
            return None
        square = self._meter.mean_sq()
        self.step.mean_sq = HostCopy(square)
        return square

    def read(self) -> tuple[list[float], Squares]:
        """Return the extra values passed to `end_backward` and this rank's gradient norm sums.

        On a GPU this is the one host sync, which includes waiting for the gradient exchange if
        `after_exchange` was called first. Local.
        """
        step = self.step
        if step.mean_sq is not None:
            step.mean_sq.read()
        numbers: list[float] = step.numbers.read().tolist()
        if not step.measured:
            return numbers, Squares()
        *extras, rank_sq, piece_sq = numbers
        if self.form == "sketch" or not step.weight:
            return extras, Squares()
        return extras, Squares(1.0, step.weight * rank_sq, step.pieces, piece_sq)

    @property
    def mean_is_finite(self) -> bool:
        """False if the exchanged gradient's norm was measured and is inf or NaN, else True."""
        return self.step.mean_sq is None or math.isfinite(self.step.mean_sq.read())

    def sums_after_exchange(self, sums: Sums, samples: int) -> GroupSums | None:
        """Add a step's all-reduced gradient statistics to the noise estimate, and return them.

        Call it after `after_exchange`. Local.

        Args:
            sums: The step's statistics, summed over the ranks of the replica.
            samples: Number of samples in the step.

        Returns:
            None if the step was not measured by ranks or micro-batches.
        """
        if not self.step.measured or self.form in ("off", "sketch"):
            return None
        groups, weighted_sq = sums.groups, sums.weighted_sq
        if self.form == "pieces":
            groups, weighted_sq = sums.pieces, sums.piece_weighted_sq
        if groups < 2:
            return None
        mean_sq = sums.weighted_sq / samples
        if self.form == "groups":
            assert self.step.mean_sq is not None, "after_exchange comes first"
            mean_sq = float(self.step.mean_sq.read())
        group_sums = GroupSums(groups, samples, weighted_sq, mean_sq)
        self._take(group_sums)
        if self.form == "groups" and sums.pieces > groups:
            within = within_ranks(sums.piece_weighted_sq, weighted_sq, sums.pieces, groups)
            self._looks.append((group_sums.moments()[0], within))
            self._compare()
        return group_sums

    def take_reduced(self, sums: Sums) -> None:
        """Adjust how often the noise is measured, from the all-reduced measuring times. Local."""
        if self._throttled:
            self._throttle.take_reduced(sums, self.comm.size)

    def finish_pending(self) -> None:
        """Wait for the in-flight sketch all-reduce, if any. Collective.

        Its result enters the estimate only when the next sketch is due.
        """
        sums = self._sketches.drain() if self._sketches is not None else None
        if sums is not None and sums.groups >= 2:
            self._arrived = sums

    def tally(self) -> dict[str, float | None]:
        """Return the gradient noise metrics for metrics.jsonl. Local."""
        estimate = self.estimate()
        if estimate is None:
            return {}
        return {
            "bs_bound": estimate.b_s if estimate.resolved else None,
            "bs_low": estimate.low,
            "bs_high": estimate.high if estimate.resolved else None,
            "noise_s2": estimate.s2,
            "noise_mu2": estimate.mu2,
            "data_skew": self._skew.ratio if self._skew else None,
            "measure_share": self._throttle.share,
            "measure_every": self._throttle.every,
        }

    def remarks(self) -> list[str]:
        """Return a warning for the user if the ranks' data distributions differ. Local."""
        if self._skew is None or not self._skew.skewed:
            return []
        return [
            "gradients differ more between ranks than inside them: ranks do not see the same data "
            "(sorted or partitioned?), and the measured B_S is too large"
        ]

    def state(self) -> State:
        """Return the measurement history for the checkpoint; call after `finish_pending`. Local."""
        history = torch.tensor(list(self._looks), dtype=torch.float64).view(-1, 2)
        counters: dict[str, Counter] = {"every": self._throttle.every}
        for name, sums in (("arrived", self._arrived), ("latest", self.latest)):
            if sums is not None:
                counters |= {f"{name}.{key}": value for key, value in asdict(sums).items()}
        state = State({"looks": Placed(history)}, counters)
        average = State.nested({"average": self._average.state()})
        return State(state.tensors | average.tensors, state.counters | average.counters)

    def load_state(self, state: State) -> None:
        """Restore the measurement history and the measuring interval from a checkpoint. Local."""
        self._average.load_state(state.below("average"))
        self._looks.clear()
        self._looks.extend((b, i) for b, i in state.tensors["looks"].tensor.tolist())
        self._compare()
        self._throttle.every = int(state.counters["every"] or 1)
        self._arrived = _group_sums(state.below("arrived"))
        self.latest = _group_sums(state.below("latest"))

    def _compare(self) -> None:
        """Re-estimate the data skew from the recent between-rank and within-rank noise."""
        between_n, within_n = np.array(self._looks).reshape(-1, 2).T
        self._skew = data_skew(between_n, within_n)

    def _take(self, sums: GroupSums) -> None:
        self._average.add(sums)
        self.latest = sums


def _group_sums(state: State) -> GroupSums | None:
    counters = {name: float(value or 0.0) for name, value in state.counters.items()}
    return GroupSums(**counters) if counters else None
