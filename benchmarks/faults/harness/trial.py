"""One run on a cluster that something happens to, whichever system trains it."""

from __future__ import annotations

import abc
import contextlib
import random
import time
from dataclasses import dataclass, field

from tests.cluster.cluster import Cluster, ClusterError
from tests.cluster.site import Site
from tests.cluster.slurm import ENDED, Slurm

LIMIT_S = 1500.0
STILL_S = 360.0
"""Without a new step for so long, somebody looks after the run: longer than SLURM takes to give up
a node (SlurmdTimeout, 300 s), so that what it then does by itself counts as such."""
OVER_S = 20.0
"""An ended job may still be requeued by SLURM for so long."""
MOST_ACTS = 3


@dataclass
class Trial(abc.ABC):
    """What faults and their judge need to know of a run."""

    slurm: Slurm
    site: Site
    chance: random.Random
    job: str = ""
    acts: int = field(default=0, init=False)
    """How often a person had to submit the run again."""

    @property
    def cluster(self) -> Cluster:
        return self.slurm.cluster

    @abc.abstractmethod
    def kill_ranks(self) -> None:
        """Send SIGKILL to the ranks of one node."""

    @abc.abstractmethod
    def submit_again(self) -> str:
        """Submit the same job script once more; the new job's id."""

    @abc.abstractmethod
    def step(self) -> int:
        """The last one that it reported."""

    @abc.abstractmethod
    def complete(self) -> bool:
        """Whether all steps are done."""

    @abc.abstractmethod
    def said(self) -> str:
        """What the run's jobs logged."""

    def state(self) -> dict[str, str]:
        """The job as SLURM sees it; nothing while the controller does not answer."""
        with contextlib.suppress(ClusterError):
            return self.slurm.job(self.job)
        return {}

    def over(self) -> bool:
        """Whether the job has ended."""
        return self.state().get("JobState") in ENDED

    def a_node(self) -> str:
        return self.chance.choice(self.cluster.plan.names)

    def finish(self) -> dict[str, str]:
        """Wait until the run is trained; the last state of its job.

        A requeued job is let start soon. A person submits the run again where its job is over too
        early or nothing moves any more.
        """
        until = time.monotonic() + LIMIT_S
        hurried, moved, step, alive = "0", time.monotonic(), self.step(), time.monotonic()
        while time.monotonic() < until:
            table = self.state()
            if self.step() != step:
                moved, step = time.monotonic(), self.step()
            still = time.monotonic() - moved > STILL_S
            if table.get("JobState") not in ENDED:
                alive = time.monotonic()
            elif self.complete():
                return table
            if still or time.monotonic() - alive > OVER_S:
                if self.acts == MOST_ACTS:
                    return table
                if still:
                    self.slurm.call("scancel", self.job)
                self.acts += 1
                self.job, hurried = self.submit_again(), "0"
                moved = alive = time.monotonic()
            elif table.get("JobState") == "PENDING" and table["Restarts"] != hurried:
                time.sleep(3)  # in the first second the nodes take it for a revoked one
                with contextlib.suppress(ClusterError):
                    self.slurm.call("scontrol", "update", f"JobId={self.job}", "StartTime=now")
                    hurried = table["Restarts"]
            time.sleep(0.5)
        return self.state() | {"JobState": f"not done in {LIMIT_S:g} s"}
