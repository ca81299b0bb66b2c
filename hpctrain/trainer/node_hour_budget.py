"""Tracks a run's node-hour budget (`train.budget`) and decays the learning rate as it runs out.

All ranks decide identically, from the seconds that the control all-reduce carries. The decisions
are written to batch_plan.jsonl, so `batch.kind = "replay"` repeats them without a clock.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import replace

from hpctrain.batch import Replay
from hpctrain.batch.budget_schedule import Course, Spending
from hpctrain.batch.controller import Next
from hpctrain.batch.replay_policy import Planned, planned_by
from hpctrain.clock import NO_END, Clock
from hpctrain.config.run_config import Run
from hpctrain.runs.node_hours import Meter
from hpctrain.state import Counter
from hpctrain.transport.communicator import Communicator
from hpctrain.units import node_hours_text, node_seconds


class Budget:
    """The node-hour budget of a run and the learning-rate schedule that follows from it.

    The constructor is collective, and all methods are local.

    Args:
        run: The configuration, with `train.budget` set.
        comm: All ranks.
        meter: Counts the used node-hours on rank 0; None on other ranks and in a dry run.
    """

    def __init__(self, run: Run, comm: Communicator, meter: Meter | None) -> None:
        usage = (meter.used(), meter.nodes) if meter else (0.0, comm.topology.n_nodes)
        self.before_s, self.nodes = comm.broadcast_json(usage)
        """The node-seconds that were used before this job's first step, and this job's nodes."""
        self.whole_s = node_seconds(run.train.budget)
        self._spending = Spending(self.whole_s, run.lr.decay_fraction, run.lr.final_fraction)
        self._plan: list[Planned] | None = None
        """The decisions of a recorded run that is being replayed; otherwise None."""
        if isinstance(run.batch, Replay):
            self._plan = [line for line in planned_by(run.batch) if line.lr_height is not None]

    def decide(self, next_batch: Next, clock: Clock) -> tuple[Next, str]:
        """Update the learning-rate schedule before a step, and add any change to its decision.

        Args:
            next_batch: The batch policy's decision for the step.
            clock: Receives the used share of the budget and the new end of the run.

        Returns:
            The amended decision, and a message for the user or "".
        """
        used_s = self.before_s + self.nodes * clock.seconds
        clock.used = used_s / self.whole_s
        before, decision = self._spending.course, next_batch.decision
        if self._plan is not None:
            segment = self._recorded(clock.samples)
        else:
            segment = self._spending.look(clock.samples, decision.batch_global, used_s)
        if segment is None:
            return next_batch, ""
        clock.total_samples = segment.end or NO_END
        left_s = max(self.whole_s - used_s, 0.0)
        reason = f"{node_hours_text(used_s)} are used, {node_hours_text(left_s)} left"
        facts = {"lr_height": segment.height, "ends_at": segment.end, "used_node_s": used_s}
        if next_batch.considered:
            facts = decision.facts | facts
            reason = decision.reason if self._plan else f"{decision.reason}; {reason}"
        message = (
            ""
            if before.end or not segment.end
            else f"the learning rate decays from here on: {reason}"
        )
        decision = replace(decision, reason=reason, facts=facts)
        return replace(next_batch, decision=decision, considered=True), message

    def fallen(self, samples: int) -> float:
        """Return the factor by which the schedule multiplies the learning rate after `samples`."""
        return self._spending.course.at(samples, self._spending.final)

    def counters(self) -> dict[str, Counter]:
        """Return the schedule's state for a checkpoint."""
        return self._spending.counters()

    def load(self, counters: Mapping[str, Counter], clock: Clock) -> None:
        """Restore the schedule. A complete run has more to train if its budget was raised."""
        same = self._spending.load(counters)
        clock.total_samples = (same and self._spending.course.end) or NO_END

    def evaluates(self, samples: int) -> None:
        """Inform the schedule of an evaluation, whose time it must not count as training."""
        self._spending.evaluates(samples)

    def _recorded(self, samples: int) -> Course | None:
        """Return the recorded run's schedule segment at `samples` if it is a new one, else None."""
        assert self._plan is not None
        reached = bisect_right(self._plan, samples, key=lambda line: line.samples)
        if not reached:
            return None
        line = self._plan[reached - 1]
        assert line.lr_height is not None
        course = Course(line.samples, line.lr_height, line.ends_at)
        if course == self._spending.course:
            return None
        self._spending.course = course
        return course
