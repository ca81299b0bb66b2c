"""Job scripts of releases train with today's code, as a job does that is queued at an upgrade.

The schedulers and launchers are fakes, and hpctrain is real. `make.py.txt` in the folder of the
release wrote the scripts.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from pbs_fake import Pbs

from tests.support.isolation import system_path
from tests.support.job_fakes import LAUNCHER, FakePrograms

RELEASED = Path(__file__).parents[1] / "released"
SCRIPT = "runs/job.job/job-001.sh"


@pytest.fixture
def fakes(tmp_path: Path) -> FakePrograms:
    """Today's hpctrain behind launchers that crash at the end, so a script needs status.json."""
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("hpctrain", f'#!/bin/bash\nexec {shlex.quote(sys.executable)} -m hpctrain "$@"\n')
    for launcher in ("srun", "mpirun"):
        fakes.add(launcher, LAUNCHER.replace('exec "$@"', '"$@"; exit 139'))
    return fakes


def run_with_slurm(fakes: FakePrograms, work: Path) -> tuple[int, str]:
    # Open MPI does not start without a home folder.
    return fakes.run(
        (work / SCRIPT).read_text(),
        work,
        SLURM_JOB_NUM_NODES=1,
        SLURM_JOB_NODELIST="n1",
        SLURM_CPUS_PER_TASK=1,
        HOME=work,
    )


def run_with_pbs(fakes: FakePrograms, work: Path) -> tuple[int, str]:
    pbs = Pbs.create(
        work / "pbs",
        nodes={"n1": 1},
        path=f"{fakes.bin}:{system_path()}",
        variables={"FAKE": str(fakes.folder)},
    )
    subprocess.run(["qsub", SCRIPT], cwd=work, env=os.environ | pbs.environment(), check=True)
    pbs.drain()
    (job,) = pbs.jobs()
    return job["Exit_status"], (work / "runs/job.job/0.pbslab.OU").read_text()


@pytest.mark.parametrize("release", ["0.4.0", "0.5.0"])
@pytest.mark.parametrize(("scheduler", "run"), [("slurm", run_with_slurm), ("pbs", run_with_pbs)])
def test_a_released_job_script_trains_and_reads_the_result(
    release, scheduler, run, fakes, tmp_path
):
    shutil.copytree(RELEASED / release / "jobs" / scheduler, tmp_path / "runs/job.job")
    code, output = run(fakes, tmp_path)
    assert code == 0, output
    assert "the launcher ended with 139, the run with 0" in output
    status = json.loads((tmp_path / "runs/job/status.json").read_text())
    assert (status["state"], status["step"]) == ("complete", 4)
