"""Plateau test: halve the batch size when the loss stalls, and check whether the loss then falls.

If the learning rate is proportional to the batch size, SGD's noise floor depends on lr / B and so
is the same for all batch sizes. If a stalled loss falls once both are halved, the cause was
therefore not noise but a learning rate too large for the curvature. Such training is stable: the
parameters oscillate across the valley, and neither the noise nor a rising loss
(`retreat.py`) reveals it. If the learning rate does not scale with the batch size, a
smaller batch only adds noise, the loss does not fall, and the batch size is restored.

    plateau    the slope of a line through the last `WINDOW` losses, all at the current batch size,
               is not negative by two standard errors
    test       `TEST_STEPS` steps at half the batch size, or more until there are `TEST_LOSSES`
    result     if the mean of those losses is at least `SIGMAS` standard errors below that of the
               `WINDOW` before the test, the batch size stays halved
    repeat     not before twice as many samples, so that a run has a logarithmic number of tests

Source: Cohen et al. 2021, "Gradient descent on neural networks typically occurs at the edge of
stability", arXiv 2103.00065, for training that neither diverges nor progresses; Mandt, Hoffman,
Blei 2017, arXiv 1704.04289, equation 12, for lr / B. The test is this project's own.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, linear_regression, variance

from hpctrain.state import State

WINDOW = 30
TEST_STEPS = 15
TEST_LOSSES = 10
SIGMAS = 4.0
_BACKOFF_FACTOR = 2

LossHistory = Sequence[tuple[int, float]]
"""Pairs of (step, training loss), oldest first, as in `PolicyInputs.losses`."""


@dataclass
class PlateauTest:
    """Detects a loss plateau and tests whether half the batch size ends it.

    The field names are checkpoint keys.
    """

    tested: int | None = None
    """Batch size before it was halved; None while no test is running."""
    level: float = 0.0
    """Mean training loss before the batch size was halved."""
    error_sq: float = 0.0
    """Squared standard error of the mean loss before the batch size was halved."""
    until: int = 0
    """Number of samples that must have been processed before the next test may start."""

    def detect_loss_plateau(self, losses: LossHistory, since: int, samples: int) -> bool:
        """Return True if the training loss has stopped falling at the current batch size.

        It is False until enough samples have passed since the last trial of half the batch size.

        Args:
            losses: The recent (step, loss) pairs.
            since: Number of steps since the batch size last changed.
            samples: Number of samples processed so far.
        """
        window = losses[-WINDOW:]
        if samples < self.until or len(window) < WINDOW:
            return False
        steps, values = zip(*window, strict=True)
        change_step = steps[-1] - since
        if steps[0] <= change_step:  # some of the losses are from the previous batch size
            return False
        line = linear_regression(steps, values)
        residuals = [y - line.intercept - line.slope * x for x, y in window]
        mean_step = fmean(steps)
        # The squared standard error of the slope. The line takes two degrees of freedom.
        residual_variance = sum(r * r for r in residuals) / (WINDOW - 2)
        error_sq = residual_variance / sum((x - mean_step) ** 2 for x in steps)
        return bool(line.slope > -2.0 * error_sq**0.5)

    def start_half_batch_trial(self, batch: int, losses: LossHistory, samples: int) -> int:
        """Start a trial of half the batch size, and return that size.

        The current mean training loss is recorded as the baseline that the trial must beat.
        """
        values = [loss for _, loss in losses[-WINDOW:]]
        self.level = fmean(values)
        self.error_sq = variance(values) / len(values)
        self.tested = batch
        self.until = _BACKOFF_FACTOR * samples
        return batch // 2

    def is_half_batch_trial_done(self, losses: LossHistory, since: int) -> bool:
        """Return True if the trial of half the batch size has run long enough to be judged.

        It started `since` steps ago, and needs a minimum number of steps and of recorded losses.
        """
        latest_step = losses[-1][0] if losses else 0
        change_step = latest_step - since
        n_losses = sum(step > change_step for step, _ in losses)
        return since >= TEST_STEPS and n_losses >= TEST_LOSSES

    def finish_half_batch_trial(self, losses: LossHistory) -> bool:
        """End the trial of half the batch size; return True if the loss fell significantly."""
        values = [loss for _, loss in losses[-TEST_LOSSES:]]
        self.tested = None
        error_sq = self.error_sq + variance(values) / len(values)
        return bool(fmean(values) < self.level - SIGMAS * error_sq**0.5)

    def state(self) -> State:
        """Return the state of the half-batch-size trial to save in a checkpoint.

        It describes the running trial, if any, and when the next may start.
        """
        return State(counters=dict(vars(self)))

    def load_state(self, state: State) -> None:
        """Restore the half-batch-size trial, and when the next may start, from a checkpoint."""
        counters = state.counters
        self.tested = None if counters["tested"] is None else int(counters["tested"])
        self.level = float(counters["level"] or 0)
        self.error_sq = float(counters["error_sq"] or 0)
        self.until = int(counters["until"] or 0)
