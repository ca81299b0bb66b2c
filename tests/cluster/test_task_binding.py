"""The cores, threads and signals of each rank, under a SLURM that binds its tasks."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster import mpi_environments
from tests.cluster.cluster import Cluster, missing
from tests.cluster.conftest import refuse
from tests.cluster.site import Site, job_id
from tests.cluster.slurm import Slurm

pytestmark = pytest.mark.timeout(900)

MODEL = """
import json, os, pathlib, socket, torch
from misbehaving import calm

def net(*args, **kwargs):
    seen = {"cpus": sorted(os.sched_getaffinity(0)), "threads": torch.get_num_threads()}
    pathlib.Path(f"{socket.gethostname()}-{os.getpid()}.rank").write_text(json.dumps(seen))
    return calm(*args, **kwargs)

net.__wrapped__ = calm
"""
PROGRAM = """
import json, os, pathlib, signal, socket, time
warned = []
signal.signal(signal.SIGUSR1, lambda *_: warned.append(True))
seen = {"cpus": sorted(os.sched_getaffinity(0)), "threads": int(os.environ["OMP_NUM_THREADS"])}
pathlib.Path(f"{socket.gethostname()}-{os.getpid()}.rank").write_text(json.dumps(seen))
while not warned:
    time.sleep(0.1)
print("saved upon the signal")
"""


@pytest.fixture(scope="module")
def cores() -> int:
    """The number of this machine's physical cores."""
    lines = subprocess.check_output(["lscpu", "--parse=socket,core"], text=True).splitlines()
    count = len({line for line in lines if not line.startswith("#")})
    if count % 2 or len(os.sched_getaffinity(0)) != os.cpu_count():
        pytest.skip("needs an even number of cores, and all of them")
    return count


@pytest.fixture(scope="module")
def slurm(request: pytest.FixtureRequest, shared: Path) -> Iterator[Slurm]:
    """Two nodes with the MPI that the test names; "" is that of this Python."""
    if reason := missing() or Slurm.missing():
        refuse(reason)
    with (
        Cluster.up(2, "none", mpi=request.param, shared=[shared], measure=False) as cluster,
        Slurm(cluster, binds_tasks=True) as up,
    ):
        yield up


def complete(slurm: Slurm, site: Site, job: str) -> str:
    """Wait until a job is complete; return its log."""
    state = slurm.wait(job)["JobState"]
    log = site.log("runs/job", job)
    assert state == "COMPLETED", log
    return log


def assert_all_cores_are_used(site: Site, cores: int, ranks_per_node: int) -> None:
    for node in ("node1", "node2"):
        ranks = [json.loads(file.read_text()) for file in site.folder.glob(f"{node}-*.rank")]
        print(node, ranks)
        assert [rank["threads"] for rank in ranks] == [cores // ranks_per_node] * ranks_per_node
        assert all(len(rank["cpus"]) >= rank["threads"] for rank in ranks)
        assert {cpu for rank in ranks for cpu in rank["cpus"]} == os.sched_getaffinity(0)


@pytest.mark.parametrize(
    ("slurm", "launcher", "ranks_per_node"),
    [("", "srun", 1), ("", "srun", 2), ("", "mpirun", 1), ("mpich", "mpirun", 1)],
    indirect=["slurm"],
)
def test_an_exclusive_run_uses_all_cores(
    slurm: Slurm, site: Site, cores: int, launcher: str, ranks_per_node: int
) -> None:
    (site.folder / "observed.py").write_text(MODEL)
    layout = ["--nodes=2", f"--ranks-per-node={ranks_per_node}", f"--launcher={launcher}"]
    job = site.submit(site.config(2), "--exclusive", "--set=model.kind=observed:net", *layout)
    log = complete(slurm, site, job)
    assert_all_cores_are_used(site, cores, ranks_per_node)
    assert "--cpus-per" not in log  # neither srun nor the run has warned


@pytest.mark.parametrize("slurm", ["", *mpi_environments.NAMES], indirect=True)
def test_mpirun_gives_ranks_cores_and_the_warning(slurm: Slurm, site: Site, cores: int) -> None:
    (site.folder / "job.py").write_text(PROGRAM)
    layout = ["--nodes=2", "--ranks-per-node=2", f"--cpus-per-rank={cores // 2}", "--exclusive"]
    submit = ["hpctrain", "submit", "--scheduler=slurm", "--launcher=mpirun", *layout]
    job = job_id(slurm.call(*submit, "--ddp", "--", "job.py", cwd=site.folder))
    slurm.until(job, lambda _: len(list(site.folder.glob("*.rank"))) == 4, "all ranks")
    slurm.call("scancel", "--batch", "--signal=USR1", job)
    assert complete(slurm, site, job).count("saved upon the signal") == 4
    assert_all_cores_are_used(site, cores, ranks_per_node=2)
