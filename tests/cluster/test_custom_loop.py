"""A custom training loop under a real SLURM ends bitwise identical after any interruption."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.cluster.site import ROOT, Site, status
from tests.cluster.slurm import Slurm
from tests.cluster.slurm_requeue import at_once, requeued

SOURCE = (ROOT / "docs/examples/own/image.py").read_text()


def submit(site: Site, pause_s: float, *options: str) -> str:
    """The example of image classification on four nodes, saved every second."""
    text = SOURCE.replace("track(", "track(every=1, ").replace(
        "        optimizer.step()\n", f"        optimizer.step()\n        time.sleep({pause_s})\n"
    )
    # Python and NumPy would else start by chance, and their state is saved with the weights.
    seeded = "import random, time\nimport numpy\nrandom.seed(0)\nnumpy.random.seed(0)\n"
    (site.folder / "train.py").write_text(seeded + text)
    options = options or ("--time", "10m")
    return site.submit("--nodes=4", *options, "--", "python", "train.py")


def weights(run: Path) -> bytes:
    last = max((run / "checkpoints").glob("step-*"))
    return (last / "replicated.safetensors").read_bytes()


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory, slurm: Slurm) -> bytes:
    """The final weights of an uninterrupted run."""
    site = Site(tmp_path_factory.mktemp("alone"), slurm)
    job = submit(site, 0.0)
    assert slurm.wait(job)["JobState"] == "COMPLETED", site.log("runs/train", job)
    return weights(site.folder / "runs/train")


@pytest.mark.parametrize("event", ["asked to stop", "node lost"])
def test_interrupted_run_is_bitwise_identical(
    event: str, site: Site, slurm: Slurm, alone: bytes
) -> None:
    run = site.folder / "runs/train"
    job = submit(site, 0.5)
    until = time.monotonic() + 90
    while not list((run / "checkpoints").glob("step-*")) or status(run)["step"] < 5:
        assert time.monotonic() < until, slurm.job(job)
        time.sleep(0.2)
    if event == "node lost":
        slurm.cluster.kill_node("node4")
        requeued(slurm, job)
        slurm.cluster.start_node("node4")
        slurm.start_slurmd("node4")
    else:
        slurm.call("scancel", "--signal=USR1", job)
    at_once(slurm, job)
    assert slurm.wait(job)["JobState"] == "COMPLETED", site.log("runs/train", job)
    log = site.log("runs/train", job)
    assert "attempt 2 after step" in log
    assert weights(run) == alone


@pytest.mark.timeout(600)  # a busy machine needs more jobs
def test_one_minute_jobs_are_bitwise_identical(site: Site, slurm: Slurm, alone: bytes) -> None:
    """The shortest limit that SLURM has: each job saves in time, and the next one goes on."""
    run = site.folder / "runs/train"
    job = submit(site, 0.8, "--time", "1m", "--after-stop", "chain")
    jobs = 0
    while jobs == 0 or status(run)["state"] != "complete":
        slurm.wait(job)
        jobs, job = jobs + 1, str(int(job) + 1)
        assert jobs < 6, site.log("runs/train", str(int(job) - 1))
    assert jobs > 1
    assert weights(run) == alone
