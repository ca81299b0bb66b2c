"""Finds the CPU cores to which the launcher has bound each rank, and those that stay idle."""

from __future__ import annotations

import os
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import torch

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.launcher_env import WHOLE_NODES_ENV, detect_launcher_from_env

_MAX_LOADER_WORKERS = 16
_THREAD_SIBLINGS = Path("/sys/devices/system/cpu/cpu0/topology/thread_siblings")


@dataclass(frozen=True)
class CpuAffinity:
    """The numbers of logical CPU cores that a rank and its node may use."""

    rank_cores: int
    """This rank's share of the cores; a core that several ranks may use is divided among them."""
    bound_cores: int
    """The cores to which the ranks of the node are bound."""
    available_cores: int
    """The cores that the ranks of the node could use without the binding."""
    node_ranks: int = 1
    """The number of ranks on this node."""

    @property
    def n_dataloader_workers(self) -> int:
        """The number of data-loading processes that fit beside a rank that computes on a GPU."""
        return min(max(self.rank_cores - 1, 1), _MAX_LOADER_WORKERS)

    @property
    def idle_cores_warning(self) -> str:
        """A warning if a script's launcher or its batch job's options leave cores idle, else ""."""
        if self.binding_warning or torch.cuda.device_count():
            return self.binding_warning
        # A script that lowers its own threads probably gives the other cores to its data loaders.
        setting = os.environ.get("OMP_NUM_THREADS", "")
        granted = int(setting) if setting.isdecimal() else self.rank_cores
        return self.describe_idle_allocation(max(granted, torch.get_num_threads()))

    @property
    def binding_warning(self) -> str:
        """A warning if the MPI launcher's CPU binding leaves cores of the node idle, else ""."""
        if self.bound_cores >= self.available_cores:
            return ""
        return (
            f"the launcher binds a node's ranks to {self.bound_cores} of {self.available_cores} "
            "cores: mpirun --bind-to none gives them all"
        )

    def describe_idle_allocation(self, threads: int) -> str:
        """Return a warning if a CPU run leaves most of its batch job's cores idle, else "". Local.

        Args:
            threads: The threads and data-loading processes that each rank keeps busy.
        """
        if self.binding_warning:  # it names the cause already
            return ""
        allocated = _count_allocated_cpus()
        physical = allocated // _count_threads_per_core()
        busy = threads * self.node_ranks
        is_bound = self.bound_cores < (os.cpu_count() or 0)
        if is_bound:
            busy = min(busy, self.bound_cores)
        if 2 * busy >= physical:
            return ""
        per_rank = max(allocated // self.node_ranks, 1)
        return (
            f"this run computes on {busy} of the {physical} cores that its job has on a node. To "
            f"use them all, submit it with --cpus-per-rank {per_rank}, and without a lower "
            "train.threads or OMP_NUM_THREADS"
        )


def find_cpu_affinity(comm: Communicator) -> CpuAffinity:
    """Gather the CPU affinity of the node's ranks and return this rank's share. Collective."""
    local_cores = sorted(os.sched_getaffinity(0))
    cores_by_rank = comm.node().allgather_json(local_cores)
    ranks_per_core = Counter(core for cores in cores_by_rank for core in cores)
    # The 1e-6 keeps a sum such as six times 1/6 from being rounded down.
    share = int(sum(1 / ranks_per_core[core] for core in local_cores) + 1e-6)
    return CpuAffinity(
        rank_cores=max(1, share),
        bound_cores=len(ranks_per_core),
        available_cores=max(len(ranks_per_core), _count_launcher_cores()),
        node_ranks=len(cores_by_rank),
    )


def _count_allocated_cpus() -> int:
    """Return the logical CPUs that the batch job has on each node; 0 outside of a job. Local."""
    if WHOLE_NODES_ENV in os.environ:
        return os.cpu_count() or 0
    name = "NCPUS" if "PBS_JOBID" in os.environ else "SLURM_JOB_CPUS_PER_NODE"
    counts = re.findall(r"(?:^|,)(\d+)", os.environ.get(name, ""))  # SLURM writes 72(x2),36
    return min(map(int, counts), default=0)


def _count_threads_per_core() -> int:
    """Return the hardware threads of a physical core; 1 if the system does not say. Local."""
    try:
        mask = int(_THREAD_SIBLINGS.read_text().replace(",", ""), 16)
    except (OSError, ValueError):
        return 1
    return max(mask.bit_count(), 1)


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
