"""Waits for a SLURM job's requeue, and lets it start at once."""

from __future__ import annotations

import time

from tests.cluster.cluster import ClusterError
from tests.cluster.slurm import Slurm


def requeued(slurm: Slurm, job: str) -> None:
    """Wait until a job was put back into the queue; it may run again already."""
    slurm.until(job, lambda table: table["Restarts"] != "0", "put back into the queue")


def at_once(slurm: Slurm, job: str) -> None:
    """Wait until a job was requeued, and let it start soon: SLURM may hold it back for 2 minutes.

    In the second in which they ended it, the nodes take the same job for a revoked one. Meanwhile
    SLURM may have started it by itself.
    """
    requeued(slurm, job)
    time.sleep(3)
    try:
        slurm.call("scontrol", "update", f"JobId={job}", "StartTime=now")
    except ClusterError:
        if slurm.job(job)["JobState"] == "PENDING":
            raise
