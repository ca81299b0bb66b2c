"""Finds the CPU cores to which the launcher has bound each rank, and those that stay idle."""

from __future__ import annotations

import os
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import torch

from hpctrain.host.launcher_env import WHOLE_NODES_ENV, detect_launcher_from_env
from hpctrain.host.openmp_binding import (
    OpenMpBinding,
    describe_removed_binding,
    is_confined_by_list,
)
from hpctrain.runs.node_hours import ALLOCATION_ENV
from hpctrain.transport.communicator import Communicator

_MAX_LOADER_WORKERS = 16
_THREAD_SIBLINGS = Path("/sys/devices/system/cpu/cpu0/topology/thread_siblings")
_UNBOUND_COMMANDS = {
    "Open MPI's mpirun": "mpirun --bind-to none",
    "MPICH's mpiexec": "mpiexec -bind-to none (with Intel MPI, I_MPI_PIN=0)",
    "PALS mpiexec (Cray)": "mpiexec --cpu-bind none",
}
"""How to start unbound ranks, for each launcher that may bind them without being asked."""
_UNBINDS = re.compile(r"bind(-to)?[\0=]none")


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
        """A warning if a binding leaves cores of the node idle, else ""."""
        settings = describe_removed_binding()
        pins_others = OpenMpBinding.pins_new_threads and torch.get_num_threads() > 1
        # Each thread gets a place of its own, unless ranks share places or one place takes all.
        shares_places = self.rank_cores < len(os.sched_getaffinity(0))
        has_one_place = re.search("master|primary", settings.lower())
        if OpenMpBinding.pins_main_thread or (pins_others and (shares_places or has_one_place)):
            return (
                f"{settings} makes OpenMP pin this rank's threads to the first of its cores, "
                "because torch was imported first: unset that, or import hpctrain before torch"
            )
        if is_confined_by_list() and self.bound_cores < self.node_ranks:
            return (
                f"{settings} confines a node's {self.node_ranks} ranks to {self.bound_cores} "
                "core(s): list more cores, or unset that"
            )
        if self.bound_cores >= self.available_cores or is_confined_by_list():
            return ""
        cores = f"a node's ranks to {self.bound_cores} of {self.available_cores} cores"
        if _launcher_leaves_ranks_unbound():
            return f"a wrapper such as taskset, or the program itself, binds {cores}"
        command = _UNBOUND_COMMANDS[detect_launcher_from_env().title]
        return f"the launcher binds {cores}: {command} gives them all"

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
        if ALLOCATION_ENV in os.environ:  # `hpctrain submit` has written the job's script
            remedy = f"submit it with --cpus-per-rank {per_rank}, and without"
        elif detect_launcher_from_env().title == "srun":
            remedy = f"start it with srun --cpus-per-task {per_rank}, and without"
        else:
            remedy = f"give each rank {per_rank} threads, and do not set"
        return (
            f"this run computes on {busy} of the {physical} cores that its job has on a node. To "
            f"use them all, {remedy} a lower train.threads or OMP_NUM_THREADS"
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
    if detect_launcher_from_env().title not in _UNBOUND_COMMANDS:
        return 0
    try:
        return len(os.sched_getaffinity(os.getppid()))
    except OSError:
        return 0


def _launcher_leaves_ranks_unbound() -> bool:
    """Return True if the parent's command line has an option such as --bind-to none. Local."""
    try:
        return bool(_UNBINDS.search(Path(f"/proc/{os.getppid()}/cmdline").read_text()))
    except (OSError, UnicodeError):
        return False
