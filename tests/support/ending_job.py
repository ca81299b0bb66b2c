"""The job with which tests end attempts in various ways."""

from __future__ import annotations

from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.site_profile import Site

SLURM = Site(scheduler="slurm", launcher="srun")
JOB = BatchJob(
    name="run",
    out="runs/run",
    folder="runs/run.job",
    script="runs/run.job/job-001.sh",
    limit_s=3600,
    after_stop="requeue",
)
