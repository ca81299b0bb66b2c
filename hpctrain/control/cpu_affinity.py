"""Finds the CPU cores to which the launcher has bound each rank."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.launcher_env import detect_launcher_from_env

_MAX_LOADER_WORKERS = 16


@dataclass(frozen=True)
class CpuAffinity:
    """The numbers of logical CPU cores that a rank and its node may use."""

    rank_cores: int
    """This rank's share of the cores; a core that several ranks may use is divided among them."""
    bound_cores: int
    """The cores to which the ranks of the node are bound."""
    available_cores: int
    """The cores that the ranks of the node could use without the binding."""

    @property
    def n_dataloader_workers(self) -> int:
        """The number of data-loading processes that fit beside a rank that computes on a GPU."""
        return min(max(self.rank_cores - 1, 1), _MAX_LOADER_WORKERS)

    @property
    def idle_cores_warning(self) -> str:
        """A warning if the MPI launcher's CPU binding leaves cores of the node idle, else ""."""
        if self.bound_cores >= self.available_cores:
            return ""
        return (
            f"the launcher binds a node's ranks to {self.bound_cores} of {self.available_cores} "
            "cores: mpirun --bind-to none gives them all"
        )


def find_cpu_affinity(comm: Communicator) -> CpuAffinity:
    """Gather the CPU affinity of the node's ranks and return this rank's share. Collective."""
    local_cores = sorted(os.sched_getaffinity(0))
    ranks_per_core = Counter(
        core for cores in comm.node().allgather_json(local_cores) for core in cores
    )
    # The 1e-6 keeps a sum such as six times 1/6 from being rounded down.
    share = int(sum(1 / ranks_per_core[core] for core in local_cores) + 1e-6)
    return CpuAffinity(
        rank_cores=max(1, share),
        bound_cores=len(ranks_per_core),
        available_cores=max(len(ranks_per_core), _count_launcher_cores()),
    )


def _count_launcher_cores() -> int:
    """Return the number of cores of the parent mpirun or its daemon; 0 if unknown. Local.

    Under SLURM the number is unknown: ranks are bound as requested, and the daemon is not bound.
    """
    if detect_launcher_from_env().family in ("none", "slurm"):
        return 0
    try:
        return len(os.sched_getaffinity(os.getppid()))
    except OSError:
        return 0
