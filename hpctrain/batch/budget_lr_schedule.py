"""Learning rate decay for a run with a budget of node-hours, and the step at which the run ends.

    left  = budget - used - reserve, in node-seconds over all jobs of the run
    constant:  until left <= decay_fraction * budget
    decay:     linearly from the current factor to final_fraction, over the samples that `left`
               pays for at the measured speed; the run ends there
    replan:    start a new segment from the current factor whenever a tenth of `left` or of its
               samples has passed, and when another job resumes the run

Replanning corrects a wrong speed estimate. The last segment is one step long, and a run of a
million steps has about a hundred segments. They do not depend on how often a job was stopped, how
much work it lost or on how many nodes it resumed: `used` accounts for all of that.

The reserve, `RESERVE_FRACTION` of the budget plus the time of one evaluation, pays for the final
checkpoint and evaluation. A run that was killed near its end with nothing left may overspend by up
to `MIN_DECAY_FRACTION` of the budget to finish the decay.

This module does not import torch. Its inputs are identical on all ranks, so its decisions are too.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from hpctrain.state import Counter

RESERVE_FRACTION = 0.005
"""Fraction of the budget that is reserved for the final checkpoint."""
MIN_DECAY_FRACTION = 0.01
"""Minimum fraction of the budget that is spent on a full learning rate decay.

If only part of the decay remains, the minimum shrinks in proportion.
"""
_REPLAN_FRACTION = 0.1
"""Fraction of the remaining budget after which the decay is replanned."""


@dataclass(frozen=True)
class LrDecaySegment:
    """One linear segment of the learning rate decay. The field names are checkpoint keys."""

    samples: int = 0
    """Number of samples processed when the segment starts."""
    height: float = 1.0
    """Learning rate factor at the start of the segment."""
    end: int | None = None
    """Sample count at which the decay completes and the run ends; None for a constant factor."""

    def lr_factor_at(self, samples: int, final: float) -> float:
        """Return the learning rate factor at `samples`, decaying towards `final`. Pure."""
        if self.end is None:
            return self.height
        left = min(max((self.end - samples) / (self.end - self.samples), 0.0), 1.0)
        return final + (self.height - final) * left


class NodeHourBudgetLrSchedule:
    """Plans the learning rate decay so that it ends when the node-hour budget is spent.

    Args:
        budget_s: The budget in node-seconds.
        decay_fraction: Final fraction of the budget during which the learning rate decays.
        final_fraction: Learning rate factor at the end of the run.
    """

    def __init__(self, budget_s: float, decay_fraction: float, final_fraction: float) -> None:
        self.budget_s = budget_s
        self.final_fraction = final_fraction
        self.segment = LrDecaySegment()
        self._decay_s = decay_fraction * budget_s
        self._sample_s = 0.0
        """Latest measured cost of one sample in node-seconds; 0 before the first measurement."""
        self._evaluation_s = 0.0
        """Cost of the last evaluation in node-seconds."""
        self._eval_started_at: int | None = None
        """Sample count at which an evaluation started whose cost is not known yet."""
        self._window_start: tuple[float, int] | None = None
        """(node-seconds used, samples) at the start of the current speed measurement; None before
        the first update.
        """
        self._used_s = 0.0
        self.is_window_distorted = False
        """True if the current speed measurement must not replace an earlier one."""

    def checkpoint_counters(self) -> dict[str, Counter]:
        """Return the planned learning rate decay and the measured speed, to checkpoint.

        All keys start with "budget.".
        """
        values = {"whole_s": self.budget_s, "sample_s": self._sample_s}
        values |= {"evaluation_s": self._evaluation_s, **asdict(self.segment)}
        return {f"budget.{name}": value for name, value in values.items()}

    def load_checkpoint_counters(self, counters: Mapping[str, Counter]) -> bool:
        """Restore the planned learning rate decay from checkpoint counters, if they contain one.

        Returns:
            True if they do and the budget has not been increased since, so the planned end holds.
        """
        if "budget.whole_s" not in counters:
            return False

        def number(name: str) -> float:
            return float(counters[f"budget.{name}"] or 0.0)

        self._sample_s = number("sample_s")
        self._evaluation_s = number("evaluation_s")
        end = None if counters["budget.end"] is None else int(number("end"))
        self.segment = LrDecaySegment(int(number("samples")), number("height"), end)
        return number("whole_s") >= self.budget_s

    def mark_evaluation_start(self, samples: int) -> None:
        """Record that an evaluation starts, so that its time does not count as training time.

        The measured training speed determines how many samples the node-hour budget still pays for.
        """
        self._eval_started_at = samples

    def update_lr_decay_plan(
        self, samples: int, batch: int, used_s: float
    ) -> LrDecaySegment | None:
        """Update the speed estimate before a step, and replan the learning rate decay if due.

        Args:
            samples: Samples processed so far, over all ranks.
            batch: Global batch size of the next step.
            used_s: Node-seconds that all jobs of the run have used.

        Returns:
            The new segment, or None if the current one still applies.
        """
        is_first_update = self._window_start is None
        if not is_first_update and used_s == self._used_s:
            return None  # no new usage figure since the last call
        start_s, start_samples = self._window_start or (used_s, samples)
        if self._eval_started_at is not None and samples > self._eval_started_at:
            # The time since the last update went to an evaluation; take it out of the window.
            self._evaluation_s = used_s - self._used_s
            self._eval_started_at = None
            start_s += self._evaluation_s
        self._used_s = used_s
        left_s = self.budget_s * (1.0 - RESERVE_FRACTION) - self._evaluation_s - used_s
        end = self.segment.end
        decaying = end is not None
        window_s = used_s - start_s
        window_samples = samples - start_samples
        replan = window_s >= _REPLAN_FRACTION * left_s
        if end is not None and window_samples >= _REPLAN_FRACTION * (end - start_samples):
            replan = True

        is_window_usable = replan and not self.is_window_distorted
        if replan:
            self.is_window_distorted = False
        # Until there is a first estimate of the speed, any window will do.
        if window_samples > 0 and (is_window_usable or not self._sample_s):
            measured_s = max(window_s, 0.0) / window_samples
            # At most double the estimate, so that a file system stall does not end the run early.
            limit_s = 2.0 * self._sample_s if self._sample_s else math.inf
            self._sample_s = min(measured_s, limit_s)
        self._window_start = (used_s, samples) if replan else (start_s, start_samples)

        if left_s > self._decay_s:  # too early for the decay
            if is_first_update and decaying:  # resumed with a larger budget
                self.segment = LrDecaySegment(samples)
                return self.segment
            return None
        needs_plan = replan or is_first_update or not decaying
        if not self._sample_s or not needs_plan:
            return None
        self.segment = self._plan_lr_decay(samples, batch, left_s, is_first_update=is_first_update)
        return self.segment

    def _plan_lr_decay(
        self, samples: int, batch: int, left_s: float, *, is_first_update: bool
    ) -> LrDecaySegment:
        """Plan a linear learning rate decay that ends when `left_s` node-seconds are used up."""
        height = self.segment.lr_factor_at(samples, self.final_fraction)
        if is_first_update:  # the run may have resumed with a larger budget
            height = max(height, min(left_s / self._decay_s, 1.0))
        left_s = max(left_s, MIN_DECAY_FRACTION * self.budget_s * (height - self.final_fraction))
        # Subtract half a batch, so that the run stops at the step that ends closest to the target.
        remaining = max(left_s / self._sample_s - batch / 2, 1.0)
        return LrDecaySegment(samples, height, samples + round(remaining))
