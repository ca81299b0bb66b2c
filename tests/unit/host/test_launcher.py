"""Detection of the launcher from its environment variables, and of a mismatched MPI library."""

from __future__ import annotations

import pytest

from hpctrain.errors import BackendError
from hpctrain.host.launcher_env import (
    LauncherInfo,
    check_launcher_matches_mpi,
    detect_launcher_from_env,
)

OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "3",
    "OMPI_COMM_WORLD_SIZE": "4",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
}
STEP = {"SLURM_PROCID": "2", "SLURM_STEP_NUM_TASKS": "8", "SLURM_LOCALID": "0"}
BATCH_SCRIPT = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURM_NTASKS": "8"}


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, ("none", 0, 1, 0, False)),
        (OPEN_MPI, ("openmpi", 3, 4, 1, False)),
        ({"PMI_RANK": "1", "PMI_SIZE": "2", "MPI_LOCALRANKID": "1"}, ("mpich", 1, 2, 1, False)),
        ({"PMI_RANK": "1", "PMI_SIZE": "2"}, ("mpich", 1, 2, None, False)),
        (
            {"PMI_RANK": "3", "PMI_SIZE": "4", "FLUX_TASK_RANK": "3", "FLUX_TASK_LOCAL_ID": "1"},
            ("mpich", 3, 4, 1, False),
        ),
        (
            {"PALS_RANKID": "5", "PMI_RANK": "5", "PMI_SIZE": "6", "PALS_LOCAL_RANKID": "2"},
            ("pals", 5, 6, 2, False),
        ),
        (STEP, ("slurm", 2, 8, 0, False)),
        (BATCH_SCRIPT, ("none", 0, 1, 0, True)),
        # mpirun inside a batch job, with srun's variables of the batch step around it
        (OPEN_MPI | STEP | BATCH_SCRIPT, ("openmpi", 3, 4, 1, True)),
        ({"PMIX_RANK": "1"}, ("pmix", 1, None, None, False)),
        (OPEN_MPI | {"PBS_JOBID": "1.pbs"}, ("openmpi", 3, 4, 1, True)),
    ],
)
def test_rank_and_size_are_read_for_each_launcher(
    environ: dict[str, str], expected: tuple[object, ...]
) -> None:
    launch = detect_launcher_from_env(environ)
    actual = (launch.family, launch.rank, launch.size, launch.local_rank, launch.in_batch_job)
    assert actual == expected


@pytest.mark.parametrize(
    ("environ", "title"),
    [
        ({"PMI_RANK": "2", "PMI_SIZE": "8"}, "MPICH's mpiexec"),
        (STEP | {"PMI_RANK": "2", "PMI_SIZE": "8"}, "srun"),  # --mpi=pmi2
        (STEP | {"PALS_RANKID": "2", "PMI_RANK": "2", "PMI_SIZE": "8"}, "srun"),  # cray_shasta
        (STEP | {"PMI_RANK": "5", "PMI_SIZE": "16"}, "MPICH's mpiexec"),  # started by srun
        ({"PMI_RANK": "2", "PMI_SIZE": "8", "FLUX_TASK_RANK": "2"}, "flux run"),
    ],
)
def test_each_launcher_has_a_readable_title(environ: dict[str, str], title: str) -> None:
    assert detect_launcher_from_env(environ).title == title


def test_a_launcher_of_another_mpi_is_refused_with_a_remedy() -> None:
    for environ, remedy in (
        (OPEN_MPI, "libmpi.so.40; set MPI4PY_MPIABI=openmpi"),
        (STEP, "--mpi=pmix"),
        (STEP, "I_MPI_PMI_LIBRARY"),
        (STEP | {"PMI_RANK": "2", "PMI_SIZE": "8"}, "srun --mpi=list"),
    ):
        launch = detect_launcher_from_env(environ)
        with pytest.raises(BackendError, match="each process would train alone") as caught:
            check_launcher_matches_mpi(launch, 1, "Some MPI 1.2\n")
        message = str(caught.value)
        assert remedy in message
        assert "Some MPI 1.2" in message
        assert f"started {launch.size} processes" in message


@pytest.mark.parametrize(
    ("size", "mpi_size"), [(1, 1), (4, 4), (None, 1), (4, 2)], ids=lambda value: str(value)
)
def test_a_launcher_that_matches_the_mpi_is_accepted(size: int | None, mpi_size: int) -> None:
    check_launcher_matches_mpi(LauncherInfo("openmpi", 0, size, 0, False), mpi_size, "any")
