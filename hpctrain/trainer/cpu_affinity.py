"""The processor cores of a rank, as its launcher has dealt them out."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.launcher_env import launch_from_environment

_MOST_READERS = 16


@dataclass(frozen=True)
class Cores:
    """Logical processors of a node."""

    share: int
    """This rank's, where several ranks may use the same ones."""
    bound: int
    """Those that the node's ranks may use."""
    there: int
    """Those that they could use."""

    @property
    def readers(self) -> int:
        """How many processes may read data beside a rank that computes on a GPU."""
        return min(max(self.share - 1, 1), _MOST_READERS)

    @property
    def remark(self) -> str:
        """For people: that the launcher leaves some idle; "" where it does not."""
        if self.bound >= self.there:
            return ""
        return (
            f"the launcher binds a node's ranks to {self.bound} of {self.there} cores: "
            "mpirun --bind-to none gives them all"
        )


def find_cores(comm: Communicator) -> Cores:
    """Collective over the node."""
    own = sorted(os.sched_getaffinity(0))
    users = Counter(core for cores in comm.node().allgather_json(own) for core in cores)
    share = int(sum(1 / users[core] for core in own) + 1e-6)
    return Cores(max(1, share), len(users), max(len(users), _of_launcher()))


def _of_launcher() -> int:
    """Local. What `mpirun` or its daemon may use, which has started this process; 0: not known.

    SLURM binds ranks to what was asked for, and its own daemon is bound to nothing.
    """
    if launch_from_environment().family in ("none", "slurm"):
        return 0
    try:
        return len(os.sched_getaffinity(os.getppid()))
    except OSError:
        return 0
