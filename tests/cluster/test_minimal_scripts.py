"""The scripts to adapt by hand, in jobs/, as they stand in the repository."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from pbs_fake import Pbs

from tests.cluster import launchers
from tests.cluster.cluster import Cluster
from tests.cluster.minimal_scripts import PBS_SCRIPT, copy_template, prepare
from tests.cluster.pbs_drain import DRAIN
from tests.cluster.site import ROOT, Site, last_step, reach, status
from tests.cluster.slurm import ENDED, Slurm
from tests.cluster.slurm_requeue import at_once
from tests.support.recorded import losses

STEPS = 60
SLURM_SCRIPT = str(ROOT / "jobs/minimal-slurm.sh")


@pytest.mark.timeout(400)
def test_slurm_continues_after_the_warning_signal_and_a_preemption(
    site: Site, slurm: Slurm
) -> None:
    run = prepare(site, STEPS, 0.4)
    job = slurm.sbatch(SLURM_SCRIPT, cwd=site.folder)
    reach(slurm, job, run, 3)
    slurm.call("scancel", "--signal=USR1", job)  # as --signal does before the time limit
    at_once(slurm, job)
    first_stop = last_step(run)
    reach(slurm, job, run, first_stop + 3)
    nodes = f"--nodes={slurm.cluster.plan.nodes}"
    urgent = slurm.sbatch(
        nodes, "--exclusive", "--partition=urgent", "--wrap=true", cwd=site.folder
    )
    slurm.wait(urgent)
    second_stop = last_step(run)
    at_once(slurm, job)
    table = slurm.wait(job)
    log = (site.folder / f"slurm-{job}.out").read_text()
    assert table["JobState"] == "COMPLETED", log
    assert f"continues after step {first_stop} " in log
    assert f"continues after step {second_stop} " in log
    assert list(losses(run)) == list(range(1, STEPS + 1))


@pytest.mark.timeout(400)
def is_over_or_requeued(restarts, table):
    return table["JobState"] in ENDED or int(table["Restarts"]) >= restarts


def test_an_edited_slurm_template_continues_across_its_time_limit(site: Site, slurm: Slurm) -> None:
    run = prepare(site, STEPS, 1.0)
    edits = {"--nodes=4": "--nodes=2", "task=8": "task=1", "04:00:00": "1:00", "USR1@300": "USR1@5"}
    edits |= {"ntasks-per-node=2": "ntasks-per-node=1"}
    job = slurm.sbatch(copy_template(site, "slurm", edits), cwd=site.folder)
    at_once(slurm, job)
    # A slow machine needs further attempts, and SLURM would hold each back for two minutes.
    for restarts in count(2):
        table = slurm.until(job, partial(is_over_or_requeued, restarts), "its end or a requeue")
        if table["JobState"] in ENDED:
            break
        at_once(slurm, job)
    log = (site.folder / f"slurm-{job}.log").read_text()
    assert table["JobState"] == "COMPLETED", log
    assert "continues after step" in log
    assert list(losses(run)) == list(range(1, STEPS + 1))


def test_slurm_does_not_bring_a_cancelled_job_back(site: Site, slurm: Slurm) -> None:
    run = prepare(site, 1000, 0.2)
    job = slurm.sbatch(SLURM_SCRIPT, cwd=site.folder)
    reach(slurm, job, run, 3)
    slurm.call("scancel", job)
    slurm.until_idle()
    table = slurm.job(job)
    assert (table["JobState"], table["Restarts"]) == ("CANCELLED", "0")
    assert (status(run)["state"], status(run)["step"]) == ("stopped", last_step(run))


@pytest.mark.timeout(400)
def test_pbs_continues_after_a_preemption_and_the_time_limit_but_not_after_qdel(
    cluster: Cluster, tmp_path: Path
) -> None:
    run = prepare(Site(tmp_path, None), 1000, 1.5)  # longer than mpirun waits after SIGTERM
    pbs = Pbs.create(
        tmp_path / "pbs",
        nodes=dict.fromkeys(cluster.plan.names, 4),
        variables=launchers.environment(cluster.plan),
    )
    qsub = ["qsub", "-l", "walltime=00:00:40", PBS_SCRIPT]
    cluster.on("head", qsub, extra=pbs.environment(), cwd=tmp_path)
    # On the first node, so that the signals of the stand-in reach the processes of the job.
    server = cluster.start(
        [sys.executable, "-c", DRAIN, str(pbs.root)],
        node="node1",
        extra={"PYTHONPATH": str(ROOT / "tests")},
        stdin=subprocess.DEVNULL,
    )

    def wait_for_attempt(attempt: int) -> None:
        while not last_step(run) or status(run)["attempt"] < attempt:
            assert server.poll() is None, pbs.jobs()
            time.sleep(0.1)
        begun_at = last_step(run)
        while last_step(run) == begun_at and server.poll() is None:
            time.sleep(0.1)

    try:
        wait_for_attempt(1)
        pbs.preempt("0")
        wait_for_attempt(3)
        pbs.delete("1")
        assert server.wait(60) == 0
    finally:
        server.kill()
    log = "".join(path.read_text() for path in sorted(tmp_path.glob("my.o*")))
    assert [(job["run_count"], job["Exit_status"]) for job in pbs.jobs()] == [(2, 75), (1, 271)], (
        log
    )
    stops = re.findall(r"stopped after step (\d+) by (SIGTERM|the deadline)", log)
    assert [reason for _, reason in stops] == ["SIGTERM", "the deadline", "SIGTERM"], log
    assert re.findall(r"continues after step (\d+)", log) == [step for step, _ in stops[:2]]
    assert "2 ranks on 2 nodes" in log
