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

from hpctrain.cli.main import run_command_line
from tests.support.isolation import system_path
from tests.support.job_fakes import LAUNCHER, FakePrograms
from tests.support.stored_runs import RELEASED, stored_path

SCRIPT = "runs/job.job/job-001.sh"
OWN = json.loads((RELEASED / "0.6.0/expected.json").read_text())["own_checkpoints"]
"""The command and the results of a job with `--checkpoints`, which later releases share."""


@pytest.fixture
def fakes(tmp_path: Path) -> FakePrograms:
    """Today's hpctrain behind launchers that crash at the end, so a script needs status.json."""
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("hpctrain", f'#!/bin/bash\nexec {shlex.quote(sys.executable)} -m hpctrain "$@"\n')
    for launcher in ("srun", "mpirun"):
        fakes.add(launcher, LAUNCHER.replace('exec "$@"', '"$@"; exit 139'))
    return fakes


def run_with_slurm(
    fakes: FakePrograms, work: Path, script: str = SCRIPT, **env: object
) -> tuple[int, str]:
    # Open MPI does not start without a home folder.
    return fakes.run(
        (work / script).read_text(),
        work,
        SLURM_JOB_NUM_NODES=1,
        SLURM_JOB_NODELIST="n1",
        SLURM_CPUS_PER_TASK=1,
        HOME=work,
        **env,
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


@pytest.mark.parametrize(
    "release", ["0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0"]
)
@pytest.mark.parametrize(("scheduler", "run"), [("slurm", run_with_slurm), ("pbs", run_with_pbs)])
def test_a_released_job_script_trains_and_reads_the_result(
    release, scheduler, run, fakes, tmp_path
):
    shutil.copytree(stored_path(release) / "jobs" / scheduler, tmp_path / "runs/job.job")
    code, output = run(fakes, tmp_path)
    assert code == 0, output
    assert "the launcher ended with 139, the run with 0" in output
    status = json.loads((tmp_path / "runs/job/status.json").read_text())
    assert (status["state"], status["step"]) == ("complete", 4)


@pytest.fixture(params=["0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0"])
def stopped_job(request: pytest.FixtureRequest, fakes: FakePrograms, tmp_path: Path) -> Path:
    """The working directory of a job with `--checkpoints` that a release stopped after step 14."""
    release = RELEASED / request.param
    own = json.loads((release / "expected.json").read_text())["own_checkpoints"]
    work = shutil.copytree(stored_path(request.param) / "own-checkpoints", tmp_path / "work")
    shutil.copy(RELEASED / "0.6.0/program.py.txt", work / "program.py")
    for file in work.rglob("*.json"):
        file.write_text(file.read_text().replace("/project", str(work)))
    for name, written_ns in own["written_ns"].items():  # the archive keeps no modification times
        os.utime(work / name, ns=(written_ns, written_ns))
    fakes.add("python", f'#!/bin/bash\nexec {shlex.quote(sys.executable)} "$@"\n')
    fakes.add("srun", LAUNCHER)
    return work


def finish(fakes: FakePrograms, work: Path, script: str, **env: object) -> list[str]:
    """Run a job script to the release's final status, and return the program's steps and losses."""
    code, output = run_with_slurm(fakes, work, f"runs/own.job/{script}", **env)
    assert code == 0, output
    status = json.loads((work / "runs/own/status.json").read_text())
    assert {key: status[key] for key in OWN["status"]} == OWN["status"]
    return (work / "losses").read_text().splitlines()


@pytest.mark.cold
def test_a_requeued_job_resumes_from_the_programs_own_checkpoint(fakes, stopped_job):
    assert finish(fakes, stopped_job, "job-001.sh", SLURM_RESTART_COUNT=1) == OWN["losses"]


@pytest.mark.cold
def test_a_truncated_checkpoint_of_a_released_job_is_moved_aside(fakes, stopped_job):
    whole, torn = stopped_job / "out/step_12.pt", stopped_job / "out/step_16.pt"
    torn.write_bytes(whole.read_bytes()[:40])
    shutil.copystat(whole, torn)
    assert finish(fakes, stopped_job, "job-001.sh", SLURM_RESTART_COUNT=1) == OWN["losses"]
    (moved,) = (stopped_job / "runs/own/torn-checkpoints").iterdir()
    assert torn.name in moved.name


@pytest.mark.cold
def test_the_same_submit_command_continues_a_stopped_program(fakes, stopped_job, monkeypatch):
    fakes.add("sbatch", "#!/bin/sh\necho 8\n")
    monkeypatch.setenv("PATH", str(fakes.bin), prepend=":")
    monkeypatch.setenv("FAKE", str(fakes.folder))
    monkeypatch.chdir(stopped_job)
    assert run_command_line(shlex.split(OWN["command"])) == 0
    assert finish(fakes, stopped_job, "job-002.sh", SLURM_JOB_ID=8) == OWN["losses"]


def test_status_names_the_checkpoint_of_a_stopped_program(stopped_job, capsys):
    assert run_command_line(["status", str(stopped_job / "runs/own")]) == 0
    assert "out/step_12.pt" in capsys.readouterr().out
