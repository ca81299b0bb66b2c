"""The job and the sites with which tests run job scripts."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from hpctrain.launch.job_spec import (
    BatchJob,
)
from hpctrain.launch.site_profile import Site

SLURM = Site(scheduler="slurm", launcher="srun")
JOB = BatchJob(
    name="run",
    out="runs/run",
    folder="runs/run.job",
    script="runs/run.job/job-001.sh",
    limit_s=3600,
    after_stop="requeue",
    config="my.toml",
    ranks_per_node=2,
    cpus_per_rank=3,
    max_attempts=5,
)
CHAIN = replace(JOB, after_stop="chain")


def until(reached: Callable[[], bool], description: str) -> None:
    end = time.monotonic() + 20
    while not reached():
        assert time.monotonic() < end, f"{description} did not come"
        time.sleep(0.01)


# Stand-ins for a job in a container.
APPTAINER = r"""#!/bin/bash
echo "$*" >>"$FAKE/apptainer-calls"
if [ "$2" = build ]; then
    [ ! -e "$FAKE/disk-full" ] && mkdir "${@: -2:1}"
    exit
fi
while [ $# -gt 0 ] && [ "$1" != hpctrain ]; do image=$1; shift; done
[ $# -eq 0 ] || { realpath "$image" >"$FAKE/image"; exec "$@"; }
"""
SRUN = r"""#!/bin/bash
while [[ $1 == -* ]]; do shift; done
exec "$@"
"""
