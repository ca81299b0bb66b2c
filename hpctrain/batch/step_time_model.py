"""Fit a linear model of the step time to measurements: t(B) = fixed + per_sample * B.

Each batch size is represented by the median of its last steps, so an occasional slow step (the
first one, a checkpoint, another job on the node) has no effect.

With two or more batch sizes, the largest at least 1.5 times the smallest, the model is a weighted
least-squares fit through their medians. A size's weight is its number of steps, halved for every
200 steps since it was last used. The weight never reaches zero, because after a long time at one
batch size only an old size determines the slope.

With one batch size, or if the fit is not positive, per_sample = compute_s / B and fixed = step_s -
compute_s of the latest size. This counts the fixed overhead of a forward pass as cost per sample
and so underestimates B_half = fixed / per_sample. A policy therefore grows the batch too little
rather than too much until it has seen a second size.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from statistics import median

import torch

from hpctrain.batch.policy import StepTimes
from hpctrain.state import Placed, State
from hpctrain.transport.control_allreduce import SummedStepStats

WINDOW = 16
"""Number of recent step times that are kept per batch size."""
MAX_BATCH_SIZES = 16
"""Number of distinct batch sizes whose step times are kept."""
MIN_TIMED_STEPS = 3
"""Number of steps needed before a batch size enters the fit; a median of three tolerates one
outlier.
"""
MIN_SIZE_RATIO = 1.5
"""Minimum ratio of the largest to the smallest batch size for fitting a slope."""
HALF_LIFE_STEPS = 200
"""Number of steps after which an unused batch size has lost half of its weight in the fit."""
MIN_WEIGHT_FACTOR = 1e-6
"""Lower limit of the factor by which an unused batch size's weight decays."""
_BATCH_TOLERANCE = 0.1
"""Relative difference up to which the mean batch size of the timed steps counts as the planned one.
When several steps are reduced at once, an epoch's short last batch lowers their mean.
"""

# This checkpoint key must not change, so that earlier checkpoints still load.
_N_STEPS_KEY = "added"


@dataclass
class _StepTimesAtBatchSize:
    """The most recent step times measured at one batch size."""

    last_step: int = 0
    """Index of the most recent step at this batch size, counted over all sizes."""
    timings: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=WINDOW))
    """The (step seconds, compute seconds) of the recent steps, oldest first."""

    @property
    def median_step_s(self) -> float:
        return median(step_s for step_s, _ in self.timings)

    @property
    def median_compute_s(self) -> float:
        return median(compute_s for _, compute_s in self.timings)


class StepTimeEstimator:
    """Fits the step time as a linear function of the batch size.

    Its inputs are identical on all ranks, so the fit is too.
    """

    def __init__(self) -> None:
        self._sizes: dict[int, _StepTimesAtBatchSize] = {}
        self._n_steps = 0

    def record_reduced_totals(
        self, previous: SummedStepStats, sums: SummedStepStats, ranks: int, planned: int | None
    ) -> None:
        """Record the mean step time between two all-reduces of the running totals.

        `planned` is the intended batch size. It is recorded in place of the measured mean batch
        size if the two are close.
        """
        timed = sums.steps_timed - previous.steps_timed
        # A profiler distorts the times, so intervals with profiled steps are left out.
        if timed <= 0 or sums.steps_profiled != previous.steps_profiled:
            return
        # `timed` counts each step once per rank, so this is the mean global batch size.
        samples = (sums.samples_timed - previous.samples_timed) * ranks / timed
        if planned and abs(samples / planned - 1.0) < _BATCH_TOLERANCE:
            samples = planned
        step_s = (sums.step_s - previous.step_s - (sums.sync_s - previous.sync_s)) / timed
        # Synchronization rounds are rare and slow, so a median would miss them: add their mean.
        step_s += sums.sync_s / sums.steps_timed
        compute_s = (sums.compute_s - previous.compute_s) / timed
        self.record_step_time(round(samples), step_s, compute_s)

    def record_step_time(
        self, batch_global: int, step_s: float, compute_s: float
    ) -> StepTimes | None:
        """Record the duration of one step and return the updated step time model.

        Args:
            batch_global: Global batch size of the step.
            step_s: Its duration in seconds, averaged over ranks.
            compute_s: The seconds spent in forward, backward and update, averaged over ranks.

        Returns:
            The model, with both coefficients positive; None while there are too few steps.
        """
        if batch_global < 1 or not (0.0 < compute_s < math.inf and 0.0 < step_s < math.inf):
            return self.step_times
        self._n_steps += 1
        # Removing and reinserting keeps the sizes in the order of their last use.
        size = self._sizes.pop(batch_global, None) or _StepTimesAtBatchSize()
        size.last_step = self._n_steps
        size.timings.append((step_s, compute_s))
        self._sizes[batch_global] = size
        if len(self._sizes) > MAX_BATCH_SIZES:
            least_recently_used = next(iter(self._sizes))
            del self._sizes[least_recently_used]
        return self.step_times

    @property
    def step_times(self) -> StepTimes | None:
        """The fitted linear model of step time versus batch size.

        It is None while too few steps have been timed.
        """
        timed = {b: size for b, size in self._sizes.items() if len(size.timings) >= MIN_TIMED_STEPS}
        if not timed:
            return None
        line = self._fit_least_squares(timed) if max(timed) >= MIN_SIZE_RATIO * min(timed) else None
        if line is None:
            latest, size = next(reversed(timed.items()))
            compute_s = size.median_compute_s
            line = StepTimes(size.median_step_s - compute_s, compute_s / latest, from_one_size=True)
        return line if line.fixed_s > 0.0 and line.per_sample_s > 0.0 else None

    def state(self) -> State:
        """Return the measured step times to save in a checkpoint.

        Each row is (batch size, index of its last step, step seconds, compute seconds).
        """
        rows_N4 = torch.full((MAX_BATCH_SIZES * WINDOW, 4), math.nan, dtype=torch.float64)
        rows = [
            (b, size.last_step, *row) for b, size in self._sizes.items() for row in size.timings
        ]
        if rows:
            rows_N4[: len(rows)] = torch.tensor(rows, dtype=torch.float64)
        return State({"steps": Placed(rows_N4, resize="reset")}, {_N_STEPS_KEY: self._n_steps})

    def load_state(self, state: State) -> None:
        """Restore the recorded step times; start empty if the world size changed."""
        self._sizes = {}
        self._n_steps = int(state.counters.get(_N_STEPS_KEY) or 0)
        if "steps" not in state.tensors:
            return
        for batch, latest, step_s, compute_s in state.tensors["steps"].tensor.tolist():
            if not math.isnan(batch):  # rows of NaN are padding
                size = self._sizes.setdefault(int(batch), _StepTimesAtBatchSize(int(latest)))
                size.timings.append((step_s, compute_s))

    def _least_squares_weight(self, size: _StepTimesAtBatchSize) -> float:
        """Return the weight of one batch size's timings in the least-squares fit of step time.

        It is the number of timed steps, decayed by how long ago that batch size was last used.
        """
        faded: float = 0.5 ** ((self._n_steps - size.last_step) / HALF_LIFE_STEPS)
        return len(size.timings) * max(faded, MIN_WEIGHT_FACTOR)

    def _fit_least_squares(self, timed: dict[int, _StepTimesAtBatchSize]) -> StepTimes | None:
        """Fit the step time by weighted least squares; None unless both terms are positive."""
        weights = {batch: self._least_squares_weight(size) for batch, size in timed.items()}
        total = sum(weights.values())
        mean_b = sum(w * b for b, w in weights.items()) / total
        mean_s = sum(w * timed[b].median_step_s for b, w in weights.items()) / total
        var = sum(w * (b - mean_b) ** 2 for b, w in weights.items())
        cov = sum(w * (b - mean_b) * (timed[b].median_step_s - mean_s) for b, w in weights.items())
        slope = cov / var
        line = StepTimes(mean_s - slope * mean_b, slope)
        return line if line.fixed_s > 0.0 and slope > 0.0 else None
