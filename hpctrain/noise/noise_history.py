"""Averages the gradient noise measurements, limits their time cost, and checkpoints them.

The built-in trainer (`noise_monitor.py`) and custom training loops obtain gradients differently,
and both add what they measure to a `NoiseHistory`.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import asdict, dataclass
from typing import ClassVar

import numpy as np
import torch

from hpctrain.noise.data_skew import DataSkew, estimate_rank_data_skew
from hpctrain.noise.estimator_choice import NoiseEstimatorKind
from hpctrain.noise.gradient_sketches import GradientProjectionAllreduce
from hpctrain.noise.noise_scale_estimate import GroupSums, NoiseEstimate
from hpctrain.noise.running_average import NoiseAverage
from hpctrain.state import Counter, Placed, State
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import SummedStepStats

_SKEW_HISTORY = 64
"""Number of recent within-rank noise measurements that are kept for the data skew test."""
COST_LIMIT = 0.01
"""Maximum fraction of the step time that measuring the gradient noise may take."""
MAX_INTERVAL = 64
"""Maximum number of steps between two measured steps."""
_MEASUREMENTS_PER_DOUBLING = 32
_MAX_SCHEDULED_INTERVAL = 16

# These checkpoint keys must not change, so that earlier checkpoints still load.
_SKEW_HISTORY_KEY = "looks"
_PENDING_SUMS_KEY = "arrived"


def scheduled_interval(step: int) -> int:
    """Return the number of steps between two measurements at this point of a run. Local, pure.

    The gradient diversity changes fast at first, and ever more slowly afterward. So the interval is
    1 for the first 64 steps, and then doubles whenever the step count does, up to 16.
    """
    # This is 0 before step 64, 1 before step 128, 2 before step 256, and so on.
    doublings = (step // (2 * _MEASUREMENTS_PER_DOUBLING)).bit_length()
    return min(1 << doublings, _MAX_SCHEDULED_INTERVAL)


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
        start = self._window_start
        # A profiler distorts the times, so a window with profiled steps begins anew.
        if start is None or sums.steps_profiled != start.steps_profiled:
            self._window_start = sums
            return
        steps_of_all_ranks = sums.steps_timed - start.steps_timed
        if steps_of_all_ranks < self._WINDOW_STEPS * ranks:
            return

        measure_s = sums.measure_s - start.measure_s
        step_s = sums.step_s - start.step_s
        self.cost_fraction = measure_s / max(step_s, 1e-9)
        self._window_start = sums

        if self.cost_fraction > COST_LIMIT:
            cost_at_every_step = self.cost_fraction * self.interval
            while cost_at_every_step > COST_LIMIT * self.interval and self.interval < MAX_INTERVAL:
                self.interval *= 2
        elif self.interval > 1 and self.cost_fraction < COST_LIMIT / 4:
            # Twice this cost is still far below the limit, so the interval does not oscillate.
            self.interval //= 2


class NoiseHistory:
    """Base class that averages single-step gradient statistics into an estimate of the noise.

    Construction is collective.

    Args:
        form: The estimator, as from `choose_noise_estimator`.
        comm: The communicator of all ranks.
        throttled: Measure less often if measuring takes too much time.
        scaled: True if gradients are measured in the optimizer's metric.
        scheduled: Measure at the steps of `scheduled_interval`, whatever time that takes.
    """

    def __init__(
        self,
        form: NoiseEstimatorKind,
        comm: Communicator,
        *,
        throttled: bool,
        scaled: bool,
        scheduled: bool = False,
    ) -> None:
        self.form = form
        self.comm = comm
        self._scaled = scaled
        self._throttled = throttled and not scheduled
        self._scheduled = scheduled
        self._reducer = GradientProjectionAllreduce(comm) if form == "sketch" else None
        self._pending_sums: GroupSums | None = None
        """The result of a sketch's all-reduce that is not part of the average yet."""
        self._average = NoiseAverage()
        self._skew: DataSkew | None = None
        self._skew_history: deque[tuple[float, float]] = deque(maxlen=_SKEW_HISTORY)
        """The recent (between-rank, within-rank) noise measurements."""
        self._throttle = NoiseMeasurementThrottle()
        self._estimating_s = 0.0
        self.latest: GroupSums | None = None
        """Gradient statistics of the last measured step, without averaging."""

    def estimate_noise_scale(self) -> NoiseEstimate | None:
        """Return the current gradient noise estimate, or None if there are too few steps.

        The result is identical on all ranks up to rounding. Local.
        """
        began = time.perf_counter()
        estimate = self._average.estimate()
        self._estimating_s += time.perf_counter() - began
        return estimate

    def adjust_measuring_interval(self, sums: SummedStepStats) -> None:
        """Measure the gradient noise less or more often, depending on its time cost. Local.

        The cost comes from the all-reduced timings in `sums`.
        """
        if self._throttled:
            self._throttle.update_interval(sums, self.comm.size)

    def finish_pending(self) -> None:
        """Wait for the all-reduce of the gradients' random projections, if one is in flight.

        Its result enters the noise estimate only when the next projection (sketch) is due, so the
        time of a checkpoint does not change the batch sizes. Collective.
        """
        if self._reducer is None:
            return
        sums = self._reducer.wait_for_gradient_stats()
        if sums is not None and sums.groups >= 2:  # a variance needs two groups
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
            "measure_share": None if self._scheduled else self._throttle.cost_fraction,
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
        skew_history = torch.tensor(list(self._skew_history), dtype=torch.float64).view(-1, 2)
        counters: dict[str, Counter] = {"every": self._throttle.interval}
        if self._scaled:
            counters["metric"] = "optimizer"
        counters |= _grad_stats_to_counters(_PENDING_SUMS_KEY, self._pending_sums)
        counters |= _grad_stats_to_counters("latest", self.latest)
        state = State({_SKEW_HISTORY_KEY: Placed(skew_history)}, counters)
        average = State.nested({"average": self._average.state()})
        return State(state.tensors | average.tensors, state.counters | average.counters)

    def load_state(self, state: State) -> None:
        """Restore the gradient noise measurements and their interval from a checkpoint. Local.

        Measurements in another metric are not restored, so the estimate starts anew.
        """
        if not self._has_metric_of(state):
            return
        self._average.load_state(state.below("average"))
        self._skew_history.clear()
        for between_ranks, within_ranks in state.tensors[_SKEW_HISTORY_KEY].tensor.tolist():
            self._skew_history.append((between_ranks, within_ranks))
        self._update_data_skew()
        self._throttle.interval = int(state.counters["every"] or 1)
        self._pending_sums = _grad_stats_from_checkpoint(state.below(_PENDING_SUMS_KEY))
        self.latest = _grad_stats_from_checkpoint(state.below("latest"))

    def _has_metric_of(self, state: State) -> bool:
        was_scaled = state.counters.get("metric") == "optimizer"
        return was_scaled == self._scaled

    def _follow_schedule(self, step: int, shortest: int) -> None:
        """Set the measuring interval from `scheduled_interval`, if measurements are scheduled.

        The estimator can run at most every `shortest` steps, so the interval is stored in units of
        `shortest` steps.
        """
        if self._scheduled:
            self._throttle.interval = max(scheduled_interval(step) // shortest, 1)

    def _update_data_skew(self) -> None:
        """Re-estimate how much the ranks' data distributions differ (the data skew).

        It compares the recent gradient noise between ranks with that between one rank's
        micro-batches.
        """
        between_n, within_n = np.array(self._skew_history).reshape(-1, 2).T
        self._skew = estimate_rank_data_skew(between_n, within_n)

    def _add_last_sketch(self) -> None:
        """Wait for the all-reduce of the last sketch, and add it to the estimate. Collective."""
        self.finish_pending()
        if self._pending_sums is not None:
            self._add_to_noise_average(self._pending_sums)
            self._pending_sums = None

    def _add_to_noise_average(self, sums: GroupSums) -> None:
        self._average.add(sums)
        self.latest = sums


def _grad_stats_to_counters(prefix: str, sums: GroupSums | None) -> dict[str, Counter]:
    if sums is None:
        return {}
    return {f"{prefix}.{name}": value for name, value in asdict(sums).items()}


def _grad_stats_from_checkpoint(state: State) -> GroupSums | None:
    counters = {name: float(value or 0.0) for name, value in state.counters.items()}
    return GroupSums(**counters) if counters else None
