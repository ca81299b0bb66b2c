"""A run on a file system where nodes see each other's changes late."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from ctypes.util import find_library
from pathlib import Path

import pytest

from tests.cluster.cluster import Cluster
from tests.cluster.conftest import refuse
from tests.cluster.site import Site, last_step, reach, status
from tests.cluster.slurm import Slurm
from tests.support.recorded import losses

LATE_S = 5.0


@pytest.fixture
def late(cluster: Cluster, tmp_path: Path) -> Iterator[Path]:
    """A folder that all nodes see late, and the head at once."""
    if not find_library("fuse3"):
        refuse("late files need fuse3: apt-get install it")
    from tests.cluster import late_files

    with late_files.mounted(cluster, tmp_path, LATE_S, flush_s=0.1):
        yield tmp_path


def test_a_successor_on_another_node_loses_no_step(cluster: Cluster, late: Path) -> None:
    site = Site(late, None)

    def train(node: str, name: str, step_s: float, **extra: str) -> subprocess.Popen[str]:
        variables = [f"{key}={value}" for key, value in (site.environment | extra).items()]
        argv = ["env", *variables, "hpctrain", "train", str(late / site.config(60, step_s))]
        argv += ["--out", str(late / name), "--resume", "auto"]
        return cluster.start(argv, node=node, stdout=subprocess.DEVNULL)

    assert train("node3", "undisturbed", 0.0).wait(120) == 0
    # What a node has looked for and not found is not there for it for a while.
    assert cluster.start(["test", "-e", str(late / "run/status.json")], node="node2").wait() == 1
    first = train("node1", "run", 0.2, SLURM_JOB_ID="1")
    until = time.monotonic() + 90
    while last_step(late / "run") < 25:
        assert time.monotonic() < until
        time.sleep(0.1)
    cluster.on("node1", ["pkill", "-KILL", "-f", "hpctrain train"])
    first.wait(30)
    second = train("node2", "run", 0.0, SLURM_JOB_ID="2", HPCTRAIN_SUCCEEDS="1")
    assert second.wait(120) == 0
    assert status(late / "run")["attempt"] == 2
    assert losses(late / "run") == losses(late / "undisturbed")


READS_A_FILE = """
import time, torch, hpctrain
model = torch.nn.Linear(2, 1)
handle = hpctrain.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
handle.track(every=1)
for step in handle.steps(60):
    with open("train.py") as shard:
        handle.record(loss=len(shard.read()))
    time.sleep(0.2)
"""


@pytest.mark.timeout(500)
def test_a_job_outlasts_a_minute_without_its_file_system(slurm: Slurm, late: Path) -> None:
    site, run = Site(late, slurm), late / "runs/train"
    (late / "train.py").write_text(READS_A_FILE)
    job = site.submit("--nodes=2", "--time=20m", "--", "train.py")
    reach(slurm, job, run, 20)
    (late / "OUTAGE").touch()
    time.sleep(60)
    (late / "OUTAGE").unlink()
    table, log = slurm.wait(job), site.log("runs/train", job)
    assert (table["JobState"], table["Restarts"]) == ("COMPLETED", "0"), log
    assert (status(run)["state"], status(run)["attempt"]) == ("complete", 2), log
