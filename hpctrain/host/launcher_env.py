"""Read rank and world size from the launcher's environment variables, before MPI is loaded.

Also checks that the launcher matches the MPI library. The table below is the only place that names
the launchers' variables.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from hpctrain.errors import BackendError

LauncherFamily = Literal["openmpi", "pals", "mpich", "pmix", "slurm", "none"]


@dataclass(frozen=True)
class _LauncherVars:
    """Names of the environment variables in which one launcher passes rank and world size."""

    family: LauncherFamily
    title: str
    rank: str
    size: str
    local_rank: str


_LAUNCHERS = (
    _LauncherVars(
        "openmpi",
        "Open MPI's mpirun",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
    ),
    _LauncherVars("pals", "PALS mpiexec (Cray)", "PALS_RANKID", "PMI_SIZE", "PALS_LOCAL_RANKID"),
    _LauncherVars("mpich", "MPICH's mpiexec", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID"),
    # The step's size, not the job's: a batch script itself has SLURM_NTASKS but is one process.
    _LauncherVars("slurm", "srun", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID"),
    _LauncherVars("pmix", "a PMIx launcher", rank="PMIX_RANK", size="", local_rank=""),
)
_LOCAL_RANK_ENVS = ("MPI_LOCALRANKID", "PMI_LOCAL_RANK", "SLURM_LOCALID", "FLUX_TASK_LOCAL_ID")
_LOCAL_SIZE_ENVS = ("OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PALS_LOCAL_SIZE")
_JOB_ID_ENVS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "COBALT_JOBID", "JOB_ID")
_LAUNCH_ID_ENVS = ("PMIX_NAMESPACE", "PALS_APID", "FLUX_JOB_ID")
"""Variables in which launchers identify one launch, with the same value on all ranks."""

PALS_SIZE_ENV = "HPCTRAIN_PALS_SIZE"
"""The world size according to the job script, because PALS sets no PMI_SIZE in its PMIx mode."""
WHOLE_NODES_ENV = "HPCTRAIN_WHOLE_NODES"
"""Set by the script of an exclusive PBS job, whose NCPUS counts only the requested cores."""
STOP_SIGNAL_ENV = "HPCTRAIN_STOP_SIGNAL"
"""Names the stop signal of a program that runs with `--checkpoints`."""
RUN_ID = "TORCHELASTIC_RUN_ID"
"""The variable by which torch and libraries on top of it detect that a launcher set RANK etc."""
RUN_ID_PREFIX = "hpctrain-"
"""Prefix of the TORCHELASTIC_RUN_ID that `hpctrain run --ddp` sets."""


@dataclass(frozen=True)
class LauncherInfo:
    """Rank and world size of this process according to its launcher, such as mpirun or srun.

    Without a launcher, the process is rank 0 of 1.
    """

    family: LauncherFamily
    rank: int
    size: int | None
    """World size, or None if the launcher does not provide it (PMIx)."""
    local_rank: int | None
    in_batch_job: bool
    """True if a batch scheduler started the job."""
    title: str = "no launcher"
    launch_id: str = ""
    """Identifier that is unique among concurrent launches, or "" if the launcher has none."""


def detect_launcher_from_env(environ: Mapping[str, str] | None = None) -> LauncherInfo:
    """Detect the launcher, rank and world size from the environment, without loading MPI."""
    env = os.environ if environ is None else environ
    in_job = any(name in env for name in _JOB_ID_ENVS)
    for row in _LAUNCHERS:
        rank = _env_int(env, row.rank)
        size = _env_int(env, row.size)
        if row.family == "pals" and size is None:
            size = _env_int(env, PALS_SIZE_ENV)
        if rank is None or (row.size and size is None):  # PMIx has no variable for the size
            continue
        local_ranks = (_env_int(env, name) for name in (row.local_rank, *_LOCAL_RANK_ENVS))
        local_rank = next((value for value in local_ranks if value is not None), None)
        title = row.title
        slurm_rank = _env_int(env, "SLURM_PROCID")
        slurm_size = _env_int(env, "SLURM_STEP_NUM_TASKS")
        if slurm_rank == rank and slurm_size == size:
            title = "srun"  # srun's PMI plugins also set the variables of MPICH and PALS
        elif "FLUX_TASK_RANK" in env:
            title = "flux run"
        launch_id = next((env[name] for name in _LAUNCH_ID_ENVS if name in env), "")
        if title == "srun" and not launch_id:
            launch_id = f"{env.get('SLURM_JOB_ID')}.{env.get('SLURM_STEP_ID')}"
        return LauncherInfo(row.family, rank, size, local_rank, in_job, title, launch_id)
    return LauncherInfo("none", rank=0, size=1, local_rank=0, in_batch_job=in_job)


def is_single_node() -> bool:
    """Return True if the launcher's variables show that all ranks run on this node."""
    launch = detect_launcher_from_env()
    if launch.size == 1:
        return True
    if launch.title == "srun":
        return os.environ.get("SLURM_STEP_NUM_NODES") == "1"
    return any(os.environ.get(name) == str(launch.size) for name in _LOCAL_SIZE_ENVS)


def detect_torch_launcher(
    environ: Mapping[str, str] | None = None,
) -> Literal["hpctrain run --ddp", "torchrun"] | None:
    """Return the launcher that set RANK and MASTER_ADDR for torch.distributed, or None.

    `accelerate launch` calls torchrun where there are several GPUs, and counts as that.
    """
    env = os.environ if environ is None else environ
    if RUN_ID not in env:
        return None
    return "hpctrain run --ddp" if env[RUN_ID].startswith(RUN_ID_PREFIX) else "torchrun"


def check_launcher_matches_mpi(launch: LauncherInfo, mpi_size: int, library: str) -> None:
    """Check that MPI sees more than one rank if the launcher started several processes.

    Without this check, N trainers would each act as rank 0 and overwrite one run directory.

    Args:
        launch: Rank and world size according to the launcher.
        mpi_size: The world size according to MPI.
        library: The MPI library's version string.

    Raises:
        BackendError: The launcher started several processes and MPI sees one.
    """
    if mpi_size != 1 or launch.size is None or launch.size == 1:
        return
    name = library.strip().partition("\n")[0]  # MPICH adds kilobytes of compiler flags
    # srun's plugins set the PMI variables, so `launch.family` may name another launcher.
    family = "slurm" if launch.title == "srun" else launch.family
    raise BackendError(
        f"{launch.title} started {launch.size} processes, but the MPI library of this Python sees "
        f"1 rank, so each process would train alone (this is launcher rank {launch.rank} on "
        f"{socket.gethostname()}). Launcher and library belong to different MPI families, or the "
        f"launcher's variables do not reach into the container. Library: {name}. "
        f"What to do: {_mpi_mismatch_hint(family)} In a container pass the launcher's variables "
        "through (no --cleanenv, no --containall)."
    )


def _mpi_mismatch_hint(family: LauncherFamily) -> str:
    """Return advice on making the MPI library match a launcher of this family."""
    if family == "openmpi":
        return (
            "use an mpi4py that loads Open MPI (libmpi.so.40; set MPI4PY_MPIABI=openmpi, or its "
            "file in MPI4PY_LIBMPI), or start with the mpiexec of the library named above."
        )
    if family in ("mpich", "pals"):
        return (
            "use an mpi4py that loads an MPICH-family library (libmpi.so.12: MPICH, Intel MPI, "
            "Cray MPICH; set MPI4PY_MPIABI=mpich, or its file in MPI4PY_LIBMPI), or start with the "
            "mpirun of the library named above."
        )
    return (
        "choose the process manager that the library supports (srun --mpi=list shows what there "
        "is; Open MPI: --mpi=pmix, MPICH: --mpi=pmi2, Intel MPI: the same with SLURM's libpmi2.so "
        "in I_MPI_PMI_LIBRARY), or start with mpirun."
    )


def _env_int(env: Mapping[str, str], name: str) -> int | None:
    text = env.get(name, "")
    return int(text) if text.isdigit() else None
