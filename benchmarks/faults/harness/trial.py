"""Base class of a fault trial: one SLURM job on a virtual cluster, with any training system."""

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
STALL_TIMEOUT_S = 360.0
"""Seconds without a step after which the run is resubmitted manually. It exceeds the time that
SLURM takes to give up a node (SlurmdTimeout, 300 s), so that SLURM's own recovery counts as
automatic.
"""
REQUEUE_GRACE_S = 20.0
"""An ended job may still be requeued by SLURM for so long."""
MAX_RESUBMISSIONS = 3


@dataclass
class Trial(abc.ABC):
    """A training job on a virtual SLURM cluster, with the operations that fault injection needs."""

    slurm: Slurm
    site: Site
    rng: random.Random
    job: str = ""
    resubmissions: int = field(default=0, init=False)
    """The number of times that the run had to be resubmitted manually."""

    @property
    def cluster(self) -> Cluster:
        return self.slurm.cluster

    @abc.abstractmethod
    def kill_ranks(self) -> None:
        """Send SIGKILL to the ranks of one node."""

    @abc.abstractmethod
    def submit_again(self) -> str:
        """Submit the same job script again, and return the new job's id."""

    @abc.abstractmethod
    def last_step(self) -> int:
        """Return the last training step that the run has reported."""

    @abc.abstractmethod
    def is_complete(self) -> bool:
        """Return True if the run has made all its steps."""

    @abc.abstractmethod
    def read_logs(self) -> str:
        """Return the log output of all of the run's jobs."""

    def slurm_state(self) -> dict[str, str]:
        """Return the job's fields from `scontrol`; empty while the controller does not answer."""
        with contextlib.suppress(ClusterError):
            return self.slurm.job(self.job)
        return {}

    def has_ended(self) -> bool:
        """Return True if SLURM reports the job as ended."""
        return self.slurm_state().get("JobState") in ENDED

    def choose_node(self) -> str:
        """Return the name of the node into which a fault is injected."""
        return self.rng.choice(self.cluster.plan.names)

    def wait_until_trained(self) -> dict[str, str]:
        """Wait until the run is complete, and return the last SLURM state of its job.

        A requeued job is released early. The run is resubmitted, as a user would, if its job ends
        too early or stalls.
        """
        deadline = time.monotonic() + LIMIT_S
        hurried, moved, step, alive = "0", time.monotonic(), self.last_step(), time.monotonic()
        while time.monotonic() < deadline:
            fields = self.slurm_state()
            if self.last_step() != step:
                moved, step = time.monotonic(), self.last_step()
            stalled = time.monotonic() - moved > STALL_TIMEOUT_S
            if fields.get("JobState") not in ENDED:
                alive = time.monotonic()
            elif self.is_complete():
                return fields
            if stalled or time.monotonic() - alive > REQUEUE_GRACE_S:
                if self.resubmissions == MAX_RESUBMISSIONS:
                    return fields
                if stalled:
                    self.slurm.call("scancel", self.job)
                self.resubmissions += 1
                self.job, hurried = self.submit_again(), "0"
                moved = alive = time.monotonic()
            elif fields.get("JobState") == "PENDING" and fields["Restarts"] != hurried:
                time.sleep(3)  # in the first second, the nodes would reject it as revoked
                with contextlib.suppress(ClusterError):
                    self.slurm.call("scontrol", "update", f"JobId={self.job}", "StartTime=now")
                    hurried = fields["Restarts"]
            time.sleep(0.5)
        return self.slurm_state() | {"JobState": f"not done in {LIMIT_S:g} s"}
