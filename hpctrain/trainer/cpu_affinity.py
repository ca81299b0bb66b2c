"""Finds the CPU cores to which the launcher has bound each rank."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.launcher_env import launch_from_environment

_MOST_READERS = 16


@dataclass(frozen=True)
class Cores:
    """The numbers of logical CPU cores that a rank and its node may use."""

    share: int
    """This rank's share of the cores; a core that several ranks may use is divided among them."""
    bound: int
    """The cores to which the ranks of the node are bound."""
    there: int
    """The cores that the ranks of the node could use without the binding."""

    @property
    def readers(self) -> int:
        """The number of data-loading processes that fit beside a rank that computes on a GPU."""
        return min(max(self.share - 1, 1), _MOST_READERS)

    @property
    def remark(self) -> str:
        """A warning if the launcher's binding leaves cores idle; otherwise ""."""
        if self.bound >= self.there:
            return ""
        return (
            f"the launcher binds a node's ranks to {self.bound} of {self.there} cores: "
            "mpirun --bind-to none gives them all"
        )


def find_cores(comm: Communicator) -> Cores:
    """Gather the CPU affinity of the node's ranks and return this rank's share. Collective."""
    local_cores = sorted(os.sched_getaffinity(0))
    users = Counter(core for cores in comm.node().allgather_json(local_cores) for core in cores)
    share = int(sum(1 / users[core] for core in local_cores) + 1e-6)
    return Cores(max(1, share), len(users), max(len(users), _of_launcher()))


def _of_launcher() -> int:
    """Return the number of cores of the parent mpirun or its daemon; 0 if unknown. Local.

    Under SLURM it is unknown: ranks are bound as requested, and the daemon is not bound at all.
    """
    if launch_from_environment().family in ("none", "slurm"):
        return 0
    try:
        return len(os.sched_getaffinity(os.getppid()))
    except OSError:
        return 0
