"""Scripts with torch's own DDP as jobs: started as by torchrun, and brought to their end."""

from __future__ import annotations

import random

import pytest
import torch

from benchmarks.faults.harness.fault_injection import UNDISTURBED, kill_rank
from benchmarks.faults.harness.runner import run_trial
from benchmarks.faults.harness.script_trial import ReadmeTrial
from benchmarks.faults.harness.trial import Fault
from hpctrain.errors import EXIT_INTERNAL
from tests.cluster.site import Site, reach, status
from tests.cluster.slurm import Slurm
from tests.cluster.slurm_requeue import at_once, requeued
from tests.cluster.tracked_script import TRACKED

SCRIPT = """
import os
import torch
import torch.distributed as dist
dist.init_process_group("gloo")
number = torch.tensor([10.0 ** dist.get_rank()])
dist.all_reduce(number)
known = [os.environ[name] for name in ("LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT")]
print("found", number.item(), *known, flush=True)
dist.destroy_process_group()
"""


@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_ddp_ranks_connect_at_the_first_start_and_after_a_requeue(
    launcher: str, site: Site, slurm: Slurm
) -> None:
    (site.folder / "train.py").write_text(SCRIPT)
    job = site.submit(
        "--nodes=4", "--time=10m", f"--launcher={launcher}", "--ddp", "--", "train.py"
    )
    assert slurm.wait(job)["JobState"] == "COMPLETED", site.log("runs/train", job)
    slurm.call("scontrol", "requeue", job)
    at_once(slurm, job)
    assert slurm.wait(job)["JobState"] == "COMPLETED", site.log("runs/train", job)
    result = [ln.split()[1:] for ln in site.log("runs/train", job).splitlines() if "found" in ln]
    assert [line[:3] for line in result] == [
        ["1111.0", "0", slurm.cluster.plan.address("node1")]
    ] * 8
    assert len({line[3] for line in result[:4]}) == len({line[3] for line in result[4:]}) == 1


@pytest.mark.timeout(500)
def test_resume_after_time_limit_and_node_failure_is_bitwise_identical(
    site: Site, slurm: Slurm
) -> None:
    """Uses two ranks, because with more the order of DDP's sums changes at each start."""
    (site.folder / "train.py").write_text(TRACKED)
    run, nodes = site.folder / "runs/train", ("--nodes=2", "--spare=1")
    job = site.submit(*nodes, "--time=10m", "--ddp", "--", "train.py", "0.4", "ended.pt")
    reach(slurm, job, run, 10)
    slurm.call("scontrol", "update", f"JobId={job}", "TimeLimit=1")
    requeued(slurm, job)
    stopped = status(run)
    assert (stopped["state"], stopped["exit_code"]) == ("stopped", 75)
    slurm.call("scontrol", "update", f"JobId={job}", "TimeLimit=10")
    at_once(slurm, job)
    reach(slurm, job, run, stopped["step"] + 10)
    slurm.cluster.kill_node("node2")
    try:
        reach(slurm, job, run, 140, limit_s=200)
    finally:
        slurm.cluster.start_node("node2")
        slurm.start_slurmd("node2")  # until then SLURM shows the job as completing
    table, log = slurm.wait(job), site.log("runs/train", job)
    assert (table["JobState"], table["Restarts"]) == ("COMPLETED", "1"), log
    assert "responding: node1 node3" in log
    assert status(run)["attempt"] == 3
    slurm.cluster.run(
        ["hpctrain", "run", "--ddp", "--out", "alone", "train.py", "0", "alone.pt"],
        ranks=2, per_node=1, cwd=site.folder, extra=site.environment,
    )  # fmt: skip
    assert torch.load(site.folder / "ended.pt") == torch.load(site.folder / "alone.pt")


@pytest.mark.timeout(600)
def test_the_readme_script_resumes_after_a_killed_rank(site: Site, slurm: Slurm) -> None:
    """The surviving rank gets an error from Gloo, which must not end the job for good."""

    def new_trial(name: str) -> ReadmeTrial:
        folder = site.folder / name
        folder.mkdir()
        return ReadmeTrial(slurm, Site(folder, slurm), random.Random(0), ranks=2, observed=folder)

    undisturbed, killed = new_trial("undisturbed"), new_trial("killed")
    run_trial(undisturbed, UNDISTURBED)
    result = run_trial(killed, Fault(kill_rank, duration_s=30))
    assert result["state"] == "COMPLETED", killed.read_logs()
    first, second = result["exit_codes"]
    assert first not in (0, EXIT_INTERNAL)
    assert second == 0
    assert result["steps_repeated"] < 70, "it started over instead of resuming"
    assert killed.weights() == undisturbed.weights()
