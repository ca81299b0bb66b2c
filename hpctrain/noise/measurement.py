"""Measures the gradient noise of a run while it trains, in the form that `form.py` chooses.

What is measured is the gradient of the data: before compression, clipping, decay and penalties.
The time spent is measured too; where it is over 1 % of a step, every second, fourth, ... step is
measured, unless `batch.measure = "on"` asks for all of them. The seconds of the halves on steps
that are split count as computing.

Holds the cost of measuring below a share of the step.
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
"""Share of the time of steps that measuring may take."""
SELDOM = 64
"""Most steps from one measured step to the next."""


@dataclass
class Throttle:
    """Keeps the cost of measuring below `COST_LIMIT`: measures every `every`-th step. Local."""

    every: int = 1
    share: float = 0.0
    """Of the time of a step, over the last `_OVER` steps."""
    _from: Sums | None = None

    _OVER: ClassVar[int] = 50

    def take_reduced(self, sums: Sums, ranks: int) -> None:
        """Take in what all ranks have spent so far; equal on all of them."""
        if self._from is None:
            self._from = sums
            return
        if sums.steps_timed - self._from.steps_timed < self._OVER * ranks:
            return
        spent_s = sums.measure_s - self._from.measure_s
        self.share = spent_s / max(sums.step_s - self._from.step_s, 1e-9)
        self._from = sums
        cost = self.share * self.every  # of measuring every step
        if self.share > COST_LIMIT:
            while cost > COST_LIMIT * self.every and self.every < SELDOM:
                self.every *= 2
        elif self.every > 1 and self.share < COST_LIMIT / 4:
            self.every //= 2


PIECES_EVERY = 8
"""Measured steps from one that is split to the next, on a single rank."""
INSIDE_EVERY = 64
"""Measured steps from one look inside ranks of several micro-batches to the next."""
_LOOKS = 64
"""Looks inside the ranks that are remembered."""


@dataclass
class MeasuredStep:
    """What is known of one step. On a GPU it may still be on its way."""

    numbers: HostCopy
    """What `Measurement.end` was given, and what the meter found."""
    measured: bool = False
    weight: float = 0.0
    """Of this rank's squared gradient; 0 without samples."""
    pieces: int = 0
    """Micro-batches that were measured one by one."""
    mean_sq: HostCopy | None = None
    """Of the gradient that the exchange left."""


class Measurement:
    """The gradient noise of one run. Collective to make.

    Args:
        form: From `choose_form`.
        comm: All ranks.
        flat: The model.
        seed: Of the sketches; equal on all ranks.
        sketch_every: Measured steps from one sketch to the next.
        throttled: Whether to measure less often where it costs too much.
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
        """The one that `read` and what comes after it speak of: the last one, unless it is set."""
        self._average = NoiseAverage()
        self._skew: DataSkew | None = None
        self._looks: deque[tuple[float, float]] = deque(maxlen=_LOOKS)
        """(noise between ranks, noise inside them) of the last looks inside."""
        self._throttle = Throttle()
        self.latest: GroupSums | None = None
        """The last measured step's own."""
        self.samples = 0
        """Of the last step over the ranks of the replica, measured or not."""

    @property
    def seconds(self) -> float:
        """Spent measuring since the start, on this rank."""
        return self._meter.seconds

    def estimate(self) -> NoiseEstimate | None:
        """The noise as known now; None before it is. Local, on all ranks equal up to rounding."""
        began = time.perf_counter()
        found = self._average.estimate()
        self._meter.seconds += time.perf_counter() - began
        return found

    def begin(self, step: int, batch: Batch) -> MicroBatches | tuple[()]:
        """A step begins; the micro-batches to take it in. Collective when a sketch ends."""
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
        whole = batch.micro_batches
        divides = self.form == "pieces" and batch.batch_local > 3  # a half has 2 samples or more
        if divides and isinstance(whole, MicroBatches) and len(whole) == 1:
            return whole.halved()
        return whole

    def piece(self, samples: int) -> None:
        """The next backward pass is of so many samples. Local."""
        self._meter.piece(samples)

    def end(self, batch: Batch, along: Tensor) -> None:
        """Backward is over; what `read` returns is on its way. Collective when a sketch starts.

        Args:
            batch: Of the step.
            along: (N,) float64 numbers on the device that are read at the same time.
        """
        self.samples = batch.batch_replica
        if self._measuring:
            along = torch.cat([along, self._meter.end()])
        weight = batch.batch_replica**2 / batch.batch_local if batch.batch_local else 0.0
        self.step = MeasuredStep(HostCopy(along), self._measuring, weight, self._meter.pieces)
        if self._sketches is not None and self._sketch is not None:
            self._sketches.start(self._sketch, batch.batch_replica, batch.batch_local)
            self._sketch = None

    def after_exchange(self, *, needed: bool = False) -> Tensor | None:
        """Local. The exchange has left the mean gradient in the flat one.

        Args:
            needed: Whether its length is wanted in any case.

        Returns:
            (1,) float64 on its device, its squared length; None where it is not measured.
        """
        if not needed and not (self._measuring and self.form == "groups"):
            return None
        found = self._meter.mean_sq()
        self.step.mean_sq = HostCopy(found)
        return found

    def read(self) -> tuple[list[float], Squares]:
        """Local. What `end` was given, and what this rank says of its gradient.

        On a GPU the host waits here, once: for the exchange if `after_exchange` came first.
        """
        step = self.step
        if step.mean_sq is not None:
            step.mean_sq.read()
        numbers: list[float] = step.numbers.read().tolist()
        if not step.measured:
            return numbers, Squares()
        *along, whole_sq, piece_sq = numbers
        if self.form == "sketch" or not step.weight:
            return along, Squares()
        return along, Squares(1.0, step.weight * whole_sq, step.pieces, piece_sq)

    @property
    def mean_is_finite(self) -> bool:
        """Whether the gradient that the exchange left is free of inf and NaN, as far as known."""
        return self.step.mean_sq is None or math.isfinite(self.step.mean_sq.read())

    def sums_after_exchange(self, sums: Sums, samples: int) -> GroupSums | None:
        """What a step's ranks add up to. Local, after `after_exchange`.

        Args:
            sums: What the ranks of the replica said of the step.
            samples: Of the step.

        Returns:
            None where it was not measured so.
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
        found = GroupSums(groups, samples, weighted_sq, mean_sq)
        self._take(found)
        if self.form == "groups" and sums.pieces > groups:
            inside = within_ranks(sums.piece_weighted_sq, weighted_sq, sums.pieces, groups)
            self._looks.append((found.moments()[0], inside))
            self._compare()
        return found

    def take_reduced(self, sums: Sums) -> None:
        """Take in what all ranks have spent. Local."""
        if self._throttled:
            self._throttle.take_reduced(sums, self.comm.size)

    def finish_pending(self) -> None:
        """Collective. Wait for the sketch under way, if any; it counts when the next one is due."""
        found = self._sketches.drain() if self._sketches is not None else None
        if found is not None and found.groups >= 2:
            self._arrived = found

    def tally(self) -> dict[str, float | None]:
        """Numbers for metrics.jsonl. Local."""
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
        """Warnings for people. Local."""
        if self._skew is None or not self._skew.skewed:
            return []
        return [
            "gradients differ more between ranks than inside them: ranks do not see the same data "
            "(sorted or partitioned?), and the measured B_S is too large"
        ]

    def state(self) -> State:
        """Local, after `finish_pending`."""
        looks = torch.tensor(list(self._looks), dtype=torch.float64).view(-1, 2)
        counters: dict[str, Counter] = {"every": self._throttle.every}
        for name, sums in (("arrived", self._arrived), ("latest", self.latest)):
            if sums is not None:
                counters |= {f"{name}.{key}": value for key, value in asdict(sums).items()}
        here = State({"looks": Placed(looks)}, counters)
        average = State.nested({"average": self._average.state()})
        return State(here.tensors | average.tensors, here.counters | average.counters)

    def load_state(self, state: State) -> None:
        """Local."""
        self._average.load_state(state.below("average"))
        self._looks.clear()
        self._looks.extend((b, i) for b, i in state.tensors["looks"].tensor.tolist())
        self._compare()
        self._throttle.every = int(state.counters["every"] or 1)
        self._arrived = _group_sums(state.below("arrived"))
        self.latest = _group_sums(state.below("latest"))

    def _compare(self) -> None:
        """Whether ranks see unlike data, as far as the looks tell."""
        between_n, inside_n = np.array(self._looks).reshape(-1, 2).T
        self._skew = data_skew(between_n, inside_n)

    def _take(self, found: GroupSums) -> None:
        self._average.add(found)
        self.latest = found


def _group_sums(state: State) -> GroupSums | None:
    counters = {name: float(value or 0.0) for name, value in state.counters.items()}
    return GroupSums(**counters) if counters else None
