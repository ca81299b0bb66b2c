"""The README's `submit` commands under MPICH and Intel MPI, without a site profile."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster import mpi_environments
from tests.cluster.cluster import Cluster, missing
from tests.cluster.conftest import refuse
from tests.cluster.container_jobs import hand_to_user, preempt
from tests.cluster.images.build import image
from tests.cluster.openpbs import UID, OpenPbs
from tests.cluster.site import ROOT, Site, final_tensors, job_id, last_step, reach, status
from tests.cluster.slurm import Slurm
from tests.support.full_run import activity
from tests.support.job_output import without_slow_ranks
from tests.support.recorded import lines, losses

pytestmark = pytest.mark.timeout(2400)
LIMIT_S = 600
SHORTENED = [
    "--set=data.limit_train=5120",
    "--set=data.limit_test=256",
    "--set=batch.batch_max=192",
    "--set=record.every_steps=1",
    "--set=checkpoint.every_steps=10",
]
KILL_AFTER_STEP = 12
LIBRARIES = {"mpich": "MPICH", "intel": "Intel(R) MPI"}


@pytest.fixture(scope="module", params=mpi_environments.NAMES)
def mpi(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """A shared folder that ordinary users can enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(prefix="mpis.", dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


@pytest.fixture(scope="module")
def slurm(mpi: str, home: Path) -> Iterator[Slurm]:
    if reason := missing() or Slurm.missing():
        refuse(reason)
    with (
        Cluster.up(4, "none", switches=2, mpi=mpi, shared=[home], measure=False) as cluster,
        Slurm(cluster) as up,
    ):
        yield up


@pytest.fixture
def pbs(mpi: str, home: Path) -> Iterator[OpenPbs]:
    with Cluster.up(4, "none", mpi=mpi, shared=[home], measure=False) as cluster:
        yield OpenPbs(cluster)


@pytest.fixture
def site(slurm: Slurm, home: Path) -> Iterator[Site]:
    yield new_site(home, slurm)
    slurm.call("scancel", "--partition=all")


@pytest.fixture(scope="module")
def uninterrupted(slurm: Slurm, home: Path, data_root: Path) -> Path:
    """The run that interrupted jobs must equal, under both schedulers."""
    mpi_environments.add_horovod(Path(slurm.cluster.plan.mpi_folder))
    site = new_site(home, slurm)
    job = submit(slurm, site, full_command(site, data_root, "slurm"))
    complete(slurm, site, job)
    return site.folder / "runs/full"


def new_site(home: Path, slurm: Slurm) -> Site:
    """Return a user's folder with the files that the README's commands name."""
    folder = Path(tempfile.mkdtemp(dir=home))
    for name in ("configs", "docs/examples"):
        shutil.copytree(ROOT / name, folder / name)
    return Site(folder, slurm)


def readme_command(word: str) -> list[str]:
    """Return the README's first `submit` command that has a word, with one core per rank."""
    text = (ROOT / "README.md").read_text().replace("\\\n", "")
    text = re.sub(r"--cpus-per-rank \d+", "--cpus-per-rank 1", text)
    commands = [
        shlex.split(line) for line in text.splitlines() if line.startswith("hpctrain submit")
    ]
    return next(argv for argv in commands if word in argv)


def full_command(site: Site, data_root: Path, word: str) -> list[str]:
    """Provide the data of full.toml, and return one of its commands, shortened."""
    data = site.folder / "data"
    shutil.copytree(data_root / "fashion-mnist", data / "fashion-mnist")
    return ["env", f"HPCTRAIN_DATA={data}", *readme_command(word), *SHORTENED]


def submit(slurm: Slurm, site: Site, argv: list[str]) -> str:
    output = slurm.call(*site.prefix, *argv, cwd=site.folder)
    assert "warning" not in without_slow_ranks(output)
    return job_id(output)


def complete(slurm: Slurm, site: Site, job: str) -> str:
    """Wait until a job is complete; return its log."""
    table = slurm.wait(job, timeout_s=LIMIT_S)
    (log,) = site.folder.glob(f"runs/*.job/slurm-{job}.log")
    assert table["JobState"] == "COMPLETED", log.read_text()
    return log.read_text()


def kill_a_rank(cluster: Cluster) -> None:
    pid = cluster.on("node3", ["pgrep", "--oldest", "--full", r"^\S*python\S* .*hpctrain train"])
    cluster.on("node3", ["kill", "-KILL", pid.strip()])


def has_restarted(run: Path) -> bool:
    return any(line["attempt"] > 1 for line in lines(run))


def kill_and_preempt(slurm: Slurm, site: Site, job: str, run: Path) -> str:
    """Kill a rank, preempt the next attempt, and let the third complete; return the log."""
    reach(slurm, job, run, KILL_AFTER_STEP, LIMIT_S)
    kill_a_rank(slurm.cluster)
    slurm.until(job, lambda _: has_restarted(run), "a restart", LIMIT_S)
    step = preempt(slurm, site, job, run)
    log = complete(slurm, site, job)
    assert f"continues after step {step}" in log
    return log


def assert_library(run: Path, mpi: str) -> None:
    assert LIBRARIES[mpi] in (run / "env.json").read_text()


def assert_identical(run: Path, uninterrupted: Path, log: str) -> None:
    """Assert that all methods ran in each of three attempts, which changed no bit."""
    assert (status(run)["state"], status(run)["attempt"]) == ("complete", 3), log
    for text in ("8 ranks on 4 nodes", "started on 2 ranks", "slice leaders in groups of 2+2"):
        assert log.count(text) >= 3, log
    for attempt in (1, 2, 3):
        assert min(activity(run, attempt).values()) > 0, activity(run, attempt)
    assert losses(run) == losses(uninterrupted)
    assert len(final_tensors(run)) >= 8
    assert final_tensors(run) == final_tensors(uninterrupted)
    print(f"\n{last_step(run)} steps, last loss {losses(run)[last_step(run)]}; {activity(run)}")


@pytest.mark.smoke
@pytest.mark.parametrize("mpi", ["mpich"], indirect=True)
def test_a_short_job_needs_no_profile(mpi: str, slurm: Slurm, site: Site) -> None:
    job = site.submit(site.config(10), "--nodes=4")
    assert "4 ranks on 4 nodes" in complete(slurm, site, job)
    assert last_step(site.folder / "runs/job") == 10
    assert_library(site.folder / "runs/job", mpi)


def test_the_ddp_script_completes(slurm: Slurm, site: Site) -> None:
    log = complete(slurm, site, submit(slurm, site, readme_command("--ddp")))
    assert status(site.folder / "runs/ddp")["state"] == "complete", log
    assert "4 ranks on 4 nodes" in (site.folder / "runs/ddp/env.json").read_text()


def test_the_unchanged_program_completes(slurm: Slurm, site: Site) -> None:
    log = complete(slurm, site, submit(slurm, site, readme_command("--checkpoints")))
    assert log.count("epoch 9 on cpu") == 1, log


@pytest.mark.data
def test_a_killed_and_preempted_slurm_job_is_bitwise_identical(
    mpi: str, slurm: Slurm, site: Site, data_root: Path, uninterrupted: Path
) -> None:
    run = site.folder / "runs/full"
    job = submit(slurm, site, full_command(site, data_root, "slurm"))
    assert_identical(run, uninterrupted, kill_and_preempt(slurm, site, job, run))
    assert_library(run, mpi)


@pytest.mark.data
@pytest.mark.skipif(bool(OpenPbs.missing()), reason=str(OpenPbs.missing()))
def test_a_killed_and_preempted_pbs_job_is_bitwise_identical(
    mpi: str, pbs: OpenPbs, site: Site, data_root: Path, uninterrupted: Path
) -> None:
    run = site.folder / "runs/pbs"
    argv = full_command(site, data_root, "pbs")
    pbs.manage("chown", "-R", str(UID), str(site.folder))
    assert "warning" not in pbs.call(*argv, cwd=site.folder)
    pbs.until(lambda: last_step(run) >= KILL_AFTER_STEP, "a checkpoint", LIMIT_S)
    kill_a_rank(pbs.cluster)
    pbs.until(lambda: has_restarted(run), "a restart", LIMIT_S)
    pbs.call("qsub", "-q", "urgent", "-l", "select=4:ncpus=4", "--", "/bin/true", cwd=site.folder)
    pbs.drain(LIMIT_S)
    log = "".join(file.read_text() for file in site.folder.glob("runs/pbs.job/*.OU"))
    step = max(line["step"] for line in lines(run) if line["attempt"] == 2)
    assert f"stopped after step {step} by SIGTERM" in log
    assert f"continues after step {step}" in log
    assert_identical(run, uninterrupted, log)
    assert_library(run, mpi)


@pytest.mark.data
@pytest.mark.parametrize("mpi", ["mpich"], indirect=True)
def test_a_killed_and_preempted_container_job_is_bitwise_identical(
    mpi: str, slurm: Slurm, site: Site, data_root: Path, uninterrupted: Path
) -> None:
    run = site.folder / "runs/apptainer"
    (site.folder / "hpctrain.sif").symlink_to(image(mpi).path)
    argv = full_command(site, data_root, "--container")
    hand_to_user(site)
    job = submit(slurm, site, ["env", "TMPDIR=/dev/shm", *argv])
    assert_identical(run, uninterrupted, kill_and_preempt(slurm, site, job, run))
    assert_library(run, mpi)
