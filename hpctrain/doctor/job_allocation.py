"""Detect the SLURM or PBS job of this process, and check its remaining walltime."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence

from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.system_info import Facts, JobAllocation
from hpctrain.errors import BackendError
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.units import format_duration

_MIN_TIME_LEFT_S = 600.0


def detect_job_allocation(environment: Mapping[str, str]) -> JobAllocation | None:
    """Return the current SLURM or PBS job and its remaining time, or None outside a job.

    Only rank 0 calls it.
    """
    if job := environment.get("SLURM_JOB_ID"):
        end = environment.get("SLURM_JOB_END_TIME", "")
        left, how = _walltime_left_from_env(end) or _query_walltime_left("slurm", job)
        text = environment.get("SLURM_JOB_NUM_NODES") or environment.get("SLURM_NNODES") or ""
        count = int(text) if text.isdigit() else None
        return JobAllocation(scheduler="SLURM", job=job, nodes=count, seconds_left=left, source=how)
    if job := environment.get("PBS_JOBID"):
        left, how = _query_walltime_left("pbs", job)
        count = _count_nodefile_hosts(environment.get("PBS_NODEFILE", ""))
        return JobAllocation(scheduler="PBS", job=job, nodes=count, seconds_left=left, source=how)
    return None


def check_remaining_walltime(ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Report the job's remaining walltime, and warn if it is less than ten minutes."""
    allocation = ranks[0].allocation
    if allocation is None:
        return
    title = f"{allocation.scheduler} job {allocation.job}"
    left = allocation.seconds_left
    values = allocation.model_dump()
    if left is None:
        text = f"{title}: the time left is unknown ({allocation.source})"
        yield Finding("time_left", "note", text, "give the run its limit: --walltime 4h", values)
    elif left < _MIN_TIME_LEFT_S:
        text = f"{title} ends in {format_duration(max(left, 0))} ({allocation.source})"
        yield Finding("time_left", "warning", text, "start a longer job", values)
    else:
        text = f"{title}: {format_duration(left)} left ({allocation.source})"
        yield Finding("time_left", "ok", text, values=values)


def _walltime_left_from_env(end: str) -> tuple[float, str] | None:
    """Return the job's remaining walltime in seconds, computed from SLURM_JOB_END_TIME.

    The variable's name is returned with it, for the report. Returns None if it is not set.
    """
    return (int(end) - time.time(), "SLURM_JOB_END_TIME") if end.isdigit() else None


def _query_walltime_left(scheduler: str, job: str) -> tuple[float | None, str]:
    """Ask SLURM or PBS for a job's remaining walltime in seconds.

    Returns the seconds and a phrase that names their source, or None and the error message.
    """
    try:
        return SCHEDULERS[scheduler].get_time_left_s(job), f"as {scheduler.upper()} says"
    except BackendError as error:
        return None, str(error)


def _count_nodefile_hosts(path: str) -> int | None:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return len({line.strip() for line in file} - {""})
    except OSError:
        return None
