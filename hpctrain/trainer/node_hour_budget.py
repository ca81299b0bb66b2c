"""`train.budget` of one run at work: what is used, and where the step size goes until all is.

All ranks decide alike, by the seconds that their control messages tell anyway. What they decided
stands in batch_plan.jsonl; with `batch.kind = "replay"` the same steps are taken without a clock.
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
    """The budget of a run, and its schedule. Collective to make; all methods are local.

    Args:
        run: The configuration, with `train.budget`.
        comm: All ranks.
        meter: On rank 0 what counts; None on others and on a dry run.
    """

    def __init__(self, run: Run, comm: Communicator, meter: Meter | None) -> None:
        mine = (meter.used(), meter.nodes) if meter else (0.0, comm.topology.n_nodes)
        self.before_s, self.nodes = comm.broadcast_json(mine)
        """Node-seconds that were used when this job's steps were about to begin."""
        self.whole_s = node_seconds(run.train.budget)
        self._spending = Spending(self.whole_s, run.lr.decay_fraction, run.lr.final_fraction)
        self._plan: list[Planned] | None = None
        """Lines of a recorded run, which are followed."""
        if isinstance(run.batch, Replay):
            self._plan = [line for line in planned_by(run.batch) if line.lr_height is not None]

    def decide(self, following: Next, clock: Clock) -> tuple[Next, str]:
        """What the next step takes, with the line of its step size where that is another one.

        Args:
            following: What the batch policy says.
            clock: Learns where the run ends.

        Returns:
            The same with what was decided; a remark for people, or "".
        """
        used_s = self.before_s + self.nodes * clock.seconds
        clock.used = used_s / self.whole_s
        before, decision = self._spending.course, following.decision
        if self._plan is not None:
            found = self._recorded(clock.samples)
        else:
            found = self._spending.look(clock.samples, decision.batch_global, used_s)
        if found is None:
            return following, ""
        clock.total_samples = found.end or NO_END
        left_s = max(self.whole_s - used_s, 0.0)
        why = f"{node_hours_text(used_s)} are used, {node_hours_text(left_s)} left"
        facts = {"lr_height": found.height, "ends_at": found.end, "used_node_s": used_s}
        if following.considered:
            facts = decision.facts | facts
            why = decision.reason if self._plan else f"{decision.reason}; {why}"
        remark = "" if before.end or not found.end else f"the step size falls from here on: {why}"
        decision = replace(decision, reason=why, facts=facts)
        return replace(following, decision=decision, considered=True), remark

    def fallen(self, samples: int) -> float:
        """What the schedule multiplies the step size by."""
        return self._spending.course.at(samples, self._spending.final)

    def counters(self) -> dict[str, Counter]:
        """What a checkpoint keeps."""
        return self._spending.counters()

    def load(self, counters: Mapping[str, Counter], clock: Clock) -> None:
        """Go on from there. A run that was complete has more to do with a larger budget."""
        same = self._spending.load(counters)
        clock.total_samples = (same and self._spending.course.end) or NO_END

    def evaluates(self, samples: int) -> None:
        """As `Spending.evaluates`."""
        self._spending.evaluates(samples)

    def _recorded(self, samples: int) -> Course | None:
        """The line that the recorded run had there, if it is another one."""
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
