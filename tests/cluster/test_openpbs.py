"""PBS jobs on a real OpenPBS with two nodes; skipped unless PBS_EXEC names an installation."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.cluster import Cluster, missing
from tests.cluster.minimal_scripts import PBS_SCRIPT, copy_template, prepare
from tests.cluster.openpbs import UID, OpenPbs
from tests.cluster.site import Site, last_step, status
from tests.support.recorded import losses

pytestmark = pytest.mark.timeout(400)
SLOW_S = 1.5
"""Duration of a step: longer than mpirun lets the ranks live after SIGTERM."""


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """A shared folder that the user can enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(prefix="openpbs.", dir="/tmp") as folder:
        os.chown(folder, UID, UID)
        yield Path(folder)


@pytest.fixture(scope="module")
def pbs(request: pytest.FixtureRequest) -> Iterator[OpenPbs]:
    if reason := OpenPbs.missing() or missing():
        pytest.skip(reason)
    with Cluster.up(2, "none", shared=[request.getfixturevalue("home")], measure=False) as cluster:
        yield OpenPbs(cluster)


@pytest.fixture
def site(pbs: OpenPbs, home: Path) -> Iterator[Site]:
    folder = Path(tempfile.mkdtemp(dir=home))
    os.chown(folder, UID, UID)
    yield Site(folder, None)
    if left := pbs.call("qselect").split():
        pbs.call("qdel", *left)
        pbs.drain()


def submit(pbs: OpenPbs, site: Site, config: str, *options: str) -> str:
    """Run `hpctrain submit` for two nodes; return the job's id."""
    variables = [f"--env={name}={value}" for name, value in site.environment.items()]
    argv = ["hpctrain", "submit", config, "--scheduler=pbs", "--nodes=2", *variables, *options]
    return re.findall(r"^job +(\S+)", pbs.call(*argv, cwd=site.folder), re.MULTILINE)[0]


def logs(folder: Path, pattern: str = "runs/job.job/*.OU") -> str:
    paths = sorted(folder.glob(pattern), key=lambda path: path.stat().st_mtime)
    return "".join(path.read_text() for path in paths)


def train_on(pbs: OpenPbs, run: Path, attempt: int = 1) -> None:
    """Wait until an attempt has taken a step."""
    pbs.until(lambda: last_step(run) and status(run)["attempt"] >= attempt, f"attempt {attempt}")
    begun_at = last_step(run)
    pbs.until(lambda: last_step(run) > begun_at, "another step")


def preempt(pbs: OpenPbs, site: Site) -> None:
    argv = ["qsub", "-q", "urgent", "-l", "select=2:ncpus=4", "--", "/bin/true"]
    pbs.call(*argv, cwd=site.folder)


def assert_stops(log: str, *reasons: str) -> None:
    """Assert why the attempts stopped, and that each began where the one before had stopped."""
    stops = re.findall(r"stopped after step (\d+) by (SIGTERM|the deadline|the STOP file)", log)
    assert tuple(reason for _, reason in stops) == reasons, log
    assert re.findall(r"continues after step (\d+)", log) == [step for step, _ in stops[:-1]], log


def test_a_job_at_its_time_limit_is_continued_with_the_same_losses(
    pbs: OpenPbs, site: Site
) -> None:
    job = submit(pbs, site, site.config(110, limit_at=70), "--time=1h")
    submit(pbs, site, site.config(110), "--name=whole")
    pbs.drain()
    run, log = site.folder / "runs/job", logs(site.folder)
    assert pbs.jobs()[job]["Exit_status"] == 75, log
    assert "2 ranks on 2 nodes (1+1)" in log
    assert (status(run)["state"], last_step(run)) == ("complete", 110), log
    assert losses(run) == losses(site.folder / "runs/whole")


@pytest.mark.parametrize("value", ["a b", ",".join("0123456789" * 4)], ids=["plain", "commas"])
def test_a_follow_up_job_keeps_the_options_of_a_manual_qsub(
    value: str, pbs: OpenPbs, site: Site
) -> None:
    (site.folder / "job.py").write_text(
        "import os, sys\n"
        "print('got', os.environ['MINE'], 'intact')\n"
        "sys.exit(0 if 'HPCTRAIN_SUCCEEDS' in os.environ else 75)\n"
    )
    # The cluster has two nodes, so this job never starts, and only its script is left.
    pbs.call("qdel", submit(pbs, site, "--time=1h", "--nodes=3", "--", "job.py"))
    options = ["-A", "proj42", "-q", "urgent", "-l", "select=1:ncpus=2:mpiprocs=1"]
    options += ["-v", f'MINE="{value}"']
    pbs.call("qsub", *options, "runs/job.job/job-001.sh", cwd=site.folder)
    pbs.drain()
    log = logs(site.folder)
    jobs = [job for job in pbs.jobs().values() if str(site.folder) in job["Output_Path"]]
    assert len(jobs) == 3, log
    assert (jobs[-1]["Account_Name"], jobs[-1]["queue"]) == ("proj42", "urgent"), log
    assert jobs[-1]["Resource_List"]["select"] == "1:ncpus=2:mpiprocs=1", log
    assert log.count(f"got {value} intact") == 2, log


def test_a_job_that_is_killed_at_its_time_limit_is_continued(pbs: OpenPbs, site: Site) -> None:
    job = submit(pbs, site, site.config(3, 1000), "--time=1m")
    pbs.until(lambda: pbs.jobs()[job]["job_state"] == "F", "the end of the first job", 240)
    assert pbs.jobs()[job]["Exit_status"] == -29
    assert len(pbs.call("qselect").split()) == 1, logs(site.folder)


def test_a_preemption_and_qrerun_save_and_continue_and_qdel_saves_and_ends(
    pbs: OpenPbs, site: Site
) -> None:
    run = site.folder / "runs/job"
    job = submit(pbs, site, site.config(1000, SLOW_S))
    train_on(pbs, run)
    preempt(pbs, site)
    train_on(pbs, run, 2)
    pbs.manage("qrerun", job)
    train_on(pbs, run, 3)
    pbs.call("qdel", job)
    pbs.drain(60)
    assert_stops(logs(site.folder), "SIGTERM", "SIGTERM", "SIGTERM")
    assert (status(run)["state"], status(run)["step"]) == ("stopped", last_step(run))
    assert (pbs.jobs()[job]["run_count"], pbs.jobs()[job]["Exit_status"]) == (3, 271)


def test_each_subjob_of_an_array_is_stopped_or_continues_by_itself(
    pbs: OpenPbs, site: Site
) -> None:
    array = submit(pbs, site, site.config(110, 0.5, limit_at=70), "--time=1h", "--seeds=1-2")
    first, second = (site.folder / f"runs/job-seed-{seed}" for seed in (1, 2))
    train_on(pbs, first)
    pbs.call("hpctrain", "stop", str(first))
    subjob = array.replace("[]", "[0]")
    pbs.until(lambda: pbs.jobs()[subjob]["job_state"] in "XF", "the end of the first subjob")
    assert "stopped after step" in pbs.call("hpctrain", "logs", str(first))
    pbs.drain()
    assert [status(run)["state"] for run in (first, second)] == ["stopped", "complete"]
    assert status(first)["attempt"] == 1 < status(second)["attempt"]


def test_a_waiting_job_is_shown_and_cancelled(pbs: OpenPbs, site: Site) -> None:
    job = submit(pbs, site, site.config(5), "--nodes=3")
    for command in ("status", "logs"):
        assert f"queue: {job} job" in pbs.call("hpctrain", command, "runs/job", cwd=site.folder)
    assert "is canceled" in pbs.call("hpctrain", "stop", "runs/job", cwd=site.folder)
    assert not pbs.call("qselect").strip()


def test_the_minimal_script_continues_until_it_is_deleted(pbs: OpenPbs, site: Site) -> None:
    run = prepare(site, 1000, SLOW_S)
    pbs.call("qsub", "-l", "walltime=00:00:40", PBS_SCRIPT, cwd=site.folder)
    train_on(pbs, run)
    preempt(pbs, site)
    train_on(pbs, run, 3)
    pbs.call("qdel", status(run)["job_id"])
    pbs.drain(60)
    assert_stops(logs(site.folder, "my.o*"), "SIGTERM", "the deadline", "SIGTERM")


def test_a_node_whose_gpu_fails_twice_is_left_out(pbs: OpenPbs, site: Site) -> None:
    (site.folder / "job.py").write_text(
        "import socket\n"
        "if socket.gethostname() == 'node2':\n"
        "    raise RuntimeError('CUDA error: uncorrectable ECC error encountered')\n"
    )
    job = submit(pbs, site, "--min-nodes=1", "--", "job.py")
    pbs.drain()
    log = logs(site.folder)
    assert pbs.jobs()[job]["Exit_status"] == 0, log
    assert "restarting in this allocation without node2" in log
    assert "attempt 3 ended with 0" in log


def test_an_edited_template_continues_across_its_time_limit(pbs: OpenPbs, site: Site) -> None:
    run = prepare(site, 40, SLOW_S)
    edits = {"select=4:ncpus=16:mpiprocs=2": "select=2:ncpus=1:mpiprocs=1", "04:00:00": "00:01:00"}
    edits |= {"ranks_per_node=2": "ranks_per_node=1", "cpus_per_rank=8": "cpus_per_rank=1"}
    edits |= {"$PWD/.venv/bin": str(Path(sys.executable).parent)}
    pbs.call("qsub", copy_template(site, "pbs", edits), cwd=site.folder)
    pbs.drain()
    log = logs(site.folder, "my.o*")
    assert status(run)["state"] == "complete", log
    assert "continues after step" in log
    assert list(losses(run)) == list(range(1, 41))
