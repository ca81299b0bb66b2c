"""The interface that every batch scheduler implements.

To add a scheduler, use the files for PBS as a template: `runs/schedulers/pbs.py`,
`launch/job_script/pbs.py`, `launch/job_script/pbs.sh` and `jobs/sites/generic-pbs.toml`.
Register it in these places:

- `SCHEDULERS` in `runs/schedulers/registry.py`
- `_SCRIPT_RENDERERS` in `launch/submit.py`
- `Site.scheduler` in `launch/site_profile.py`
- `get_job_id` in `runs/status.py`, which reads a variable such as `PBS_JOBID`
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

ResumeMode = Literal["requeue", "chain", "exit"]
"""The action of a job after an early stop: requeue itself, submit a successor, or just exit."""
MpiFamily = Literal["openmpi", "mpich"]
"""The ABI family of an MPI library: libmpi.so.40 (Open MPI) or libmpi.so.12 (MPICH)."""
JobState = Literal["waiting", "running"]


@dataclass(frozen=True)
class PendingJob:
    """One of the user's jobs that is queued and has not started, with its job script."""

    id: str
    script: Path
    """The path of the job script, as it was submitted."""
    folder: Path
    """The working directory at submission."""
    cluster: str = ""

    def writes_to_run_folder(self, run: Path) -> bool:
        """Return True if this queued batch job will write to the given output folder.

        The folder is read from the `out=` line of its job script.

        The script of a job array names no single folder, so it never matches.
        """
        try:
            lines = (self.folder / self.script).read_text(errors="replace").splitlines()
            assignments = [
                shlex.split(line, comments=True) for line in lines if line.startswith("out=")
            ]
        except (OSError, ValueError):
            return False
        out_paths = [self.folder / words[0].removeprefix("out=") for words in assignments]
        return len(out_paths) == 1 and out_paths[0].resolve() == run.resolve()


@dataclass(frozen=True)
class QueuedJob:
    """The id, name and state (waiting or running) of one of the user's jobs in the queue."""

    id: str
    name: str
    state: JobState


class Scheduler(Protocol):
    """The operations that hpctrain needs from a batch scheduler such as SLURM or PBS.

    A `cluster` argument selects one of several clusters; "" is the site's default.
    """

    commands: tuple[str, ...]
    """The commands by which the scheduler is detected: one of them must be on PATH."""
    resume_modes: tuple[ResumeMode, ...]
    """The supported actions of a job after an early stop, with the default first."""

    def validate_job_script(self, script: str) -> str | None:
        """Let the scheduler check a job script without submitting it; return its response.

        The result is a warning if the scheduler does not respond, and None if it has no dry run.

        Raises:
            BackendError: The scheduler rejects the script. The message quotes it.
        """

    def submit(self, script: Path) -> tuple[str, str]:
        """Submit a job script, and return the job's id and cluster.

        Raises:
            BackendError: The submit command is missing or rejects the job.
        """

    def diagnose_stuck_job(self, job_id: str, cluster: str) -> str | None:
        """Check whether a queued batch job can never start; if so, return why and what to do.

        Returns None otherwise.
        """

    def describe_job(self, job_id: str = "", *, name: str = "", cluster: str = "") -> str | None:
        """Return a job's queue entry as text: id, state, expected start and reason to wait.

        Returns "" if the job has left the queue, and None if the scheduler does not respond.
        Without `job_id`, the user's last job called `name` is described.
        """

    def get_job_state(self, name: str, cluster: str) -> JobState | None:
        """Return whether the user's jobs called `name` wait or run, or None if none is queued.

        Raises:
            BackendError: The scheduler does not respond.
        """

    def list_user_jobs(self) -> list[QueuedJob]:
        """List the user's jobs on the default cluster; empty if there is no response."""

    def list_pending_jobs(self, name: str, cluster: str) -> list[PendingJob]:
        """List the user's jobs called `name` that have not started yet."""

    def get_time_left_s(self, job_id: str) -> float:
        """Return the seconds of walltime that a running job has left.

        Raises:
            BackendError: The scheduler does not respond or reports no limit. The message quotes it.
        """

    def get_queue_time_s(self, job_id: str) -> float | None:
        """Return the Unix time at which a job was queued, or None if there is no response.

        It is infinite for an interactive job, in which a person starts each command.
        """

    def cancel_command(self, job_id: str, cluster: str) -> list[str]:
        """Return the command line that cancels a job, without running it. Pure."""

    def parse_cluster_name(self, script: str) -> str:
        """Return the cluster name that a job script's directives request, or "". Pure."""

    def detect_mpi_launcher(
        self, mpi: MpiFamily | None, environment: Mapping[str, str]
    ) -> dict[str, object]:
        """Choose the MPI launcher (such as srun or mpirun) to use on this cluster.

        The result holds settings for the cluster's profile, which `hpctrain site new` writes.

        Args:
            mpi: The MPI library's family, or None if it is unknown.
            environment: The variables of a login shell with the modules that a run needs.

        Raises:
            BackendError: A required command does not respond.
        """

    def inspect_cluster(
        self, environment: Mapping[str, str]
    ) -> tuple[dict[str, object], Iterable[str]]:
        """Query the batch scheduler for this cluster's settings and a description of its queues.

        `hpctrain site new` writes the settings to the cluster's profile and prints the description.

        Raises:
            BackendError: The scheduler does not respond.
        """
