"""A custom training loop under a real SLURM ends bitwise identical after any interruption."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.cluster.site import ROOT, Site, status
from tests.cluster.slurm import HANGS_S, Slurm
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


def wait_for_checkpoint(slurm: Slurm, job: str, run: Path) -> None:
    until = time.monotonic() + HANGS_S
    while not list((run / "checkpoints").glob("step-*")) or status(run)["step"] < 5:
        assert time.monotonic() < until, slurm.job(job)
        time.sleep(0.2)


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
    wait_for_checkpoint(slurm, job, run)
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


def test_jobs_that_reach_their_time_limit_are_bitwise_identical(
    site: Site, slurm: Slurm, alone: bytes
) -> None:
    """Only SLURM tells the job to stop, within the 60 s that its steps take at least."""
    run = site.folder / "runs/train"
    first = submit(site, 1.2, "--time=1h", "--after-stop=chain")
    wait_for_checkpoint(slurm, first, run)
    slurm.approach_time_limit(first)
    assert slurm.wait(first)["ExitCode"] == "75:0", site.log("runs/train", first)
    second = str(int(first) + 1)
    assert slurm.wait(second)["JobState"] == "COMPLETED", site.log("runs/train", second)
    assert "attempt 2 after step" in site.log("runs/train", second)
    assert weights(run) == alone
