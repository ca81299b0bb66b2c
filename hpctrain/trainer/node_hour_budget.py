"""Tracks a run's node-hour budget (`train.budget`) and decays the learning rate as it runs out.

All ranks decide identically, because the elapsed time is all-reduced with the stop requests.
The decisions are written to batch_plan.jsonl, so `batch.kind = "replay"` repeats them without a
clock.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import replace

from hpctrain.batch.batch_size_controller import NextBatchSizeDecision
from hpctrain.batch.budget_lr_schedule import LrDecaySegment, NodeHourBudgetLrSchedule
from hpctrain.builders.batch import load_replayed_lr_decisions
from hpctrain.clock import UNBOUNDED_SAMPLES, TrainingClock
from hpctrain.config.run_config import Run
from hpctrain.runs.node_hours import NodeHourMeter
from hpctrain.state import Counter
from hpctrain.transport.communicator import Communicator
from hpctrain.units import format_node_hours, parse_node_hour_budget


class NodeHourBudget:
    """Limits training to a number of node-hours, and decays the learning rate as they run out.

    The constructor is collective, and all methods are local.

    Args:
        run: The configuration, with `train.budget` set.
        comm: All ranks.
        meter: Counts the used node-hours on rank 0; None on other ranks and in a dry run.
    """

    def __init__(self, run: Run, comm: Communicator, meter: NodeHourMeter | None) -> None:
        usage = (meter.total_node_seconds(), meter.nodes) if meter else (0.0, comm.topology.n_nodes)
        self.used_before_s, self.nodes = comm.broadcast_json(usage)
        """The node-seconds that were used before this job's first step, and this job's nodes."""
        self.total_s = parse_node_hour_budget(run.train.budget)
        self._schedule = NodeHourBudgetLrSchedule(
            self.total_s, run.lr.decay_fraction, run.lr.final_fraction
        )
        self._plan = load_replayed_lr_decisions(run.batch)
        """The decisions of a recorded run that is being replayed; otherwise None."""

    def update_lr_schedule(
        self, next_batch: NextBatchSizeDecision, clock: TrainingClock
    ) -> tuple[NextBatchSizeDecision, str]:
        """Fit the learning-rate schedule to the node-hours that remain, before a training step.

        A change of the schedule is added to the step's batch-size decision, so that it is logged
        with it.

        Args:
            next_batch: The batch policy's decision for the step.
            clock: Receives the used share of the budget and the new end of the run.

        Returns:
            The amended decision, and a message for the user or "".
        """
        used_s = self.used_before_s + self.nodes * clock.seconds
        clock.budget_used = used_s / self.total_s
        before = self._schedule.segment
        decision = next_batch.decision
        if self._plan is not None:
            segment = self._load_recorded_lr_segment(clock.samples)
        else:
            segment = self._schedule.update_lr_decay_plan(
                clock.samples, decision.batch_global, used_s
            )
        if segment is None:
            return next_batch, ""
        clock.total_samples = segment.end or UNBOUNDED_SAMPLES
        left_s = max(self.total_s - used_s, 0.0)
        reason = f"{format_node_hours(used_s)} are used, {format_node_hours(left_s)} left"
        facts = {"lr_height": segment.height, "ends_at": segment.end, "used_node_s": used_s}
        if next_batch.should_log:
            facts = decision.facts | facts
            reason = decision.reason if self._plan else f"{decision.reason}; {reason}"
        message = ""
        # A segment has an end only once the decay has begun.
        if segment.end and not before.end:
            message = f"the learning rate decays from here on: {reason}"
        decision = replace(decision, reason=reason, facts=facts)
        return replace(next_batch, decision=decision, should_log=True), message

    def lr_factor(self, samples: int) -> float:
        """Return the learning-rate multiplier that applies after `samples` training samples."""
        return self._schedule.segment.lr_factor_at(samples, self._schedule.final_fraction)

    def lr_schedule_state_dict(self, clock: TrainingClock) -> dict[str, Counter]:
        """Return the used node-seconds and the learning-rate schedule, for a checkpoint."""
        used_s = self.used_before_s + self.nodes * clock.seconds
        return self._schedule.checkpoint_counters() | {"used_node_s": used_s}

    def load_lr_schedule_state(self, counters: Mapping[str, Counter], clock: TrainingClock) -> None:
        """Restore the budget-driven learning-rate schedule from a checkpoint.

        It also sets the sample count at which training ends, so training that was complete
        continues if its node-hour budget has been raised.
        """
        # A purge may have deleted the records of earlier attempts.
        self.used_before_s = max(self.used_before_s, float(counters.get("used_node_s") or 0))
        planned_end_holds = self._schedule.load_checkpoint_counters(counters)
        if planned_end_holds and self._schedule.segment.end:
            clock.total_samples = self._schedule.segment.end
        else:
            clock.total_samples = UNBOUNDED_SAMPLES

    def exclude_evaluation_time(self, samples: int) -> None:
        """Report a validation pass, so that its duration is not counted as training time.

        The learning-rate schedule needs the training speed to predict when the budget runs out.
        """
        self._schedule.mark_evaluation_start(samples)

    def ignore_current_speed(self) -> None:
        """Exclude the current steps from the speed estimate, because a profiler slows them.

        Their time still counts against the budget.
        """
        self._schedule.is_window_distorted = True

    def _load_recorded_lr_segment(self, samples: int) -> LrDecaySegment | None:
        """Switch to the learning-rate schedule that an earlier training run logged at `samples`.

        This reproduces that run without measuring time. Returns the piece of the schedule that now
        applies, or None if it has not changed.
        """
        assert self._plan is not None
        reached = bisect_right(self._plan, samples, key=lambda line: line.samples)
        if not reached:
            return None
        line = self._plan[reached - 1]
        assert line.lr_height is not None
        segment = LrDecaySegment(line.samples, line.lr_height, line.ends_at)
        if segment == self._schedule.segment:
            return None
        self._schedule.segment = segment
        return segment
