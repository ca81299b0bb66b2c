"""A preempted job saves its last step and is requeued, with every launcher and in a container."""

from __future__ import annotations

import re
import shutil

import pytest
import torch

from tests.cluster.container_jobs import finish, hand_to_user, preempt
from tests.cluster.images.build import image
from tests.cluster.site import ROOT, Site, reach, status
from tests.cluster.slurm import Slurm
from tests.cluster.slurm_requeue import at_once, requeued
from tests.cluster.tracked_script import TRACKED

pytestmark = pytest.mark.timeout(1500)  # the first test may have to build the image
STEPS = 50
PARTITIONS = pytest.mark.parametrize("partition", ["all", "abrupt"], ids=["grace", "no grace"])


def preempt_once(site: Site, slurm: Slurm, *options: str) -> str:
    """Submit a run of 2 x 2 ranks that saves only when it is stopped, and preempt it; its log."""
    shutil.copy(ROOT / "tests/faults/misbehaving.py", site.folder)
    run = site.folder / "runs/job"
    options += ("--nodes=2", "--ranks-per-node=2", "--time=20m", "--set=checkpoint.every_steps=999")
    job = site.submit(site.config(STEPS, 0.2), *options)
    reach(slurm, job, run, 3, limit_s=240)
    step = preempt(slurm, site, job, run)
    log = finish(slurm, site, job, run)
    assert step < STEPS
    assert f"continues after step {step}" in log
    return log


@PARTITIONS
def test_a_preempted_mpirun_job_saves_and_resumes(partition: str, site: Site, slurm: Slurm) -> None:
    preempt_once(site, slurm, "--launcher=mpirun", f"--queue={partition}")


@PARTITIONS
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_preempted_container_job_resumes_and_removes_its_unpacked_image(
    launcher: str, partition: str, site: Site, slurm: Slurm
) -> None:
    hand_to_user(site)
    container = f"--container={image('openmpi').path}"
    log = preempt_once(site, slurm, f"--launcher={launcher}", f"--queue={partition}", container)
    assert "each node unpacks" in log
    assert "cannot unpack" not in log
    last_copy = re.findall(r"unpacks \S+ in /dev/shm/(\S+)", log)[-1]
    for node in slurm.cluster.plan.names:
        assert last_copy not in slurm.cluster.on(node, ["ls", "/dev/shm"])


def test_a_ddp_script_in_a_container_saves_at_its_time_limit(site: Site, slurm: Slurm) -> None:
    """The partition `urgent` is never preempted, so the image is mounted and --sharens is used."""
    hand_to_user(site)
    script = "import tabulate  # from --requirements\n" + TRACKED.replace("every=1", "every=999")
    (site.folder / "train.py").write_text(script)
    run, container = site.folder / "runs/train", str(image("openmpi").path)
    options = ("--nodes=2", "--time=10m", "--queue=urgent", f"--container={container}", "--ddp")
    job = site.submit(*options, "--", "train.py", "0.3", "ended.pt")
    reach(slurm, job, run, 5, limit_s=180)
    slurm.call("scontrol", "update", f"JobId={job}", "TimeLimit=2")
    requeued(slurm, job)
    stopped = status(run)
    assert (stopped["state"], stopped["exit_code"]) == ("stopped", 75), site.log("runs/train", job)
    slurm.call("scontrol", "update", f"JobId={job}", "TimeLimit=10")
    at_once(slurm, job)
    log = finish(slurm, site, job, run)
    assert "unpacks" not in log
    assert 5 <= stopped["step"] < 140
    (site.folder / "outside.py").write_text(TRACKED)
    alone = ["hpctrain", "run", "--ddp", "--out", "alone", "outside.py", "0", "alone.pt"]
    slurm.cluster.run(alone, ranks=2, per_node=1, cwd=site.folder)
    assert torch.load(site.folder / "ended.pt") == torch.load(site.folder / "alone.pt")
