"""Detect the SLURM or PBS job of this process, and check its remaining walltime."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence

from hpctrain.doctor.facts import Allocation, Facts
from hpctrain.doctor.finding import Finding
from hpctrain.errors import BackendError
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.units import time_text

_SOON_S = 600.0


def find(environment: Mapping[str, str]) -> Allocation | None:
    """Return the current SLURM or PBS job and its remaining time, or None outside a job. Local.

    Only rank 0 calls it.
    """
    if job := environment.get("SLURM_JOB_ID"):
        left, source = _told(environment.get("SLURM_JOB_END_TIME", "")) or _asked("slurm", job)
        nodes = environment.get("SLURM_JOB_NUM_NODES") or environment.get("SLURM_NNODES") or ""
        count = int(nodes) if nodes.isdigit() else None
        return Allocation(scheduler="SLURM", job=job, nodes=count, seconds_left=left, source=source)
    if job := environment.get("PBS_JOBID"):
        left, source = _asked("pbs", job)
        count = _nodes_in(environment.get("PBS_NODEFILE", ""))
        return Allocation(scheduler="PBS", job=job, nodes=count, seconds_left=left, source=source)
    return None


def check(ranks: Sequence[Facts]) -> Iterator[Finding]:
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
    elif left < _SOON_S:
        text = f"{title} ends in {time_text(max(left, 0))} ({allocation.source})"
        yield Finding("time_left", "warning", text, "start a longer job", values)
    else:
        text = f"{title}: {time_text(left)} left ({allocation.source})"
        yield Finding("time_left", "ok", text, values=values)


def _told(end: str) -> tuple[float, str] | None:
    """Return the seconds until SLURM_JOB_END_TIME and that source, or None if it is not set."""
    return (int(end) - time.time(), "SLURM_JOB_END_TIME") if end.isdigit() else None


def _asked(scheduler: str, job: str) -> tuple[float | None, str]:
    """Query the scheduler for a job's remaining seconds; return them (or None) and the source."""
    try:
        return SCHEDULERS[scheduler].left_s(job), f"as {scheduler.upper()} says"
    except BackendError as error:
        return None, str(error)


def _nodes_in(path: str) -> int | None:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return len({line.strip() for line in file} - {""})
    except OSError:
        return None
