"""Jobs that `hpctrain submit` writes, under a real SLURM on four nodes."""

from __future__ import annotations

import json
import re
import sys
import time

import pytest

from hpctrain.launch.job_script.restart_logic import read_functions
from tests.cluster.cluster import Cluster
from tests.cluster.site import Site, reach, status
from tests.cluster.slurm import ENDED, Slurm
from tests.cluster.slurm_requeue import at_once, requeued
from tests.support.recorded import lines, losses

STEPS = 60
SLOW_S = 0.2
"""Duration of a step in tests that interrupt a run, so that it does not finish first."""
FOUR = ("--nodes", "4", "--time", "10m")


@pytest.fixture(scope="session")
def expected(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> dict[int, float]:
    """Losses of the same run on the same ranks, started by mpirun and never interrupted."""
    site = Site(tmp_path_factory.mktemp("expected"), None)
    command = ["hpctrain", "train", site.config(STEPS), "--out", "run"]
    cluster.run(command, ranks=4, per_node=1, cwd=site.folder, extra=site.environment)
    result = losses(site.folder / "run")
    assert len(result) == STEPS
    return result


@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_job_of_four_nodes_completes(
    launcher: str, site: Site, slurm: Slurm, expected: dict[int, float]
) -> None:
    job = site.submit(site.config(STEPS), *FOUR, "--launcher", launcher)
    table = slurm.wait(job)
    assert table["JobState"] == "COMPLETED", site.log("runs/job", job)
    assert table["NumNodes"] == "4"
    assert losses(site.folder / "runs/job") == expected


def test_a_job_completes_although_another_user_owns_the_session_folders_of_mpirun(
    site: Site, slurm: Slurm
) -> None:
    soon = "{$$..$(($$ + 300))}"  # numbers of processes
    take = f"umask 0; mkdir /tmp/ompi.$(hostname).0; eval mkdir /tmp/{{ompi,prted}}.{soon}"
    for node in slurm.cluster.plan.names:
        he = ["setpriv", "--reuid=54321", "--regid=54321", "--clear-groups", "bash", "-c", take]
        slurm.cluster.on(node, he)
    job = site.submit(site.config(5), *FOUR, "--launcher", "mpirun")
    table = slurm.wait(job)
    for node in slurm.cluster.plan.names:
        slurm.cluster.on(node, ["bash", "-c", "rm -r /tmp/{ompi,prted}.*"])
        assert "mpi-own" not in slurm.cluster.on(node, ["ls", "/tmp"]), "made for this start"
    assert table["JobState"] == "COMPLETED", site.log("runs/job", job)
    assert not list((site.folder / "runs/job.job").glob("daemon.*"))


@pytest.mark.smoke
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_stopped_job_is_requeued_and_ends_with_the_same_losses(
    launcher: str, site: Site, slurm: Slurm, expected: dict[int, float]
) -> None:
    run = site.folder / "runs/job"
    job = site.submit(site.config(STEPS, SLOW_S), *FOUR, "--launcher", launcher)
    reach(slurm, job, run, 8)
    # What SLURM itself sends when --signal says so: to the steps, or with B: to the script.
    slurm.call("scancel", *(["--batch"] if launcher == "mpirun" else []), "--signal=USR1", job)
    at_once(slurm, job)
    table = slurm.wait(job)
    assert table["JobState"] == "COMPLETED", site.log("runs/job", job)
    assert table["Restarts"] == "1"
    log = site.log("runs/job", job)
    assert "attempt 1 ended with 75" in log
    assert "attempt 2 ended with 0" in log
    assert losses(run) == expected


def test_a_job_at_its_time_limit_saves_in_time_and_is_chained(
    site: Site, slurm: Slurm, expected: dict[int, float]
) -> None:
    """Only SLURM tells the job to stop, within the 60 s that its steps take at least."""
    run = site.folder / "runs/job"
    first = site.submit(site.config(STEPS, 1.0), "--nodes=4", "--time=1h", "--after-stop=chain")
    reach(slurm, first, run, 1)
    slurm.approach_time_limit(first)
    table = slurm.wait(first)
    assert (table["JobState"], table["ExitCode"]) == ("FAILED", "75:0"), site.log("runs/job", first)
    stopped_at = re.findall(r"stopped after step (\d+) by SIGUSR1", site.log("runs/job", first))[0]
    second = str(int(first) + 1)
    assert slurm.wait(second)["JobState"] == "COMPLETED"
    assert f"continues after step {stopped_at} " in site.log("runs/job", second)
    assert losses(run) == expected


def test_a_follow_up_job_keeps_the_options_of_a_manual_sbatch(site: Site, slurm: Slurm) -> None:
    config = site.config(8, limit_at=5)
    options = ("--nodes=1", "--time=1h", "--after-stop=chain", "--dry-run")
    submit = site.submit_argv(config, *options, scheduler="slurm")
    script = slurm.call("bash", "-c", '"$@" 2>/dev/null', "-", *submit, cwd=site.folder)
    script = script.replace("\nranks_per_node=", '\necho "color $COLOR"\nranks_per_node=', 1)
    path = site.folder / "runs/job.job/job-001.sh"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_name("config-001.toml").write_text((site.folder / config).read_text())
    path.write_text(re.sub(r"(?m)^code=\S+", "code=''", script))
    manual = ("-A", "mine", "-p", "abrupt", "-N2", "-t", "59", "--export=ALL,COLOR=red")
    first = slurm.sbatch(*manual, str(path), cwd=site.folder)
    assert slurm.wait(first)["ExitCode"] == "75:0", site.log("runs/job", first)
    second = str(int(first) + 1)
    table = slurm.wait(second)
    kept = [table[name] for name in ("Account", "Partition", "NumNodes", "TimeLimit")]
    assert kept == ["mine", "abrupt", "2", "00:59:00"], site.log("runs/job", first)
    assert "color red" in site.log("runs/job", second)
    assert "lacks" not in site.log("runs/job", first)


def test_a_run_knows_its_time_limit_without_a_signal(site: Site, slurm: Slurm) -> None:
    job = site.submit(site.config(STEPS, limit_at=5), "--nodes=1", "--time=1h", "--max-attempts=1")
    assert slurm.wait(job)["ExitCode"] == "75:0", site.log("runs/job", job)
    assert "by the deadline" in site.log("runs/job", job)


@pytest.mark.smoke
def test_real_slurm_answers_the_queries_on_a_hidden_partition(site: Site, slurm: Slurm) -> None:
    slurm.call("scontrol", "create", "partition=secret", "nodes=node1", "hidden=yes")
    # Root sees hidden partitions anyway. Another user may be unable to enter the checkout.
    as_user = ["env", "--chdir=/", "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
    script = f"{read_functions('slurm')}\nSLURM_JOB_PARTITION=secret is_preemptible && echo yes"
    assert slurm.call(*as_user, "bash", "-c", script).strip() == "yes"

    job = slurm.sbatch("-N2", "--partition=secret", "--wrap=true", cwd=site.folder)
    explain = "from hpctrain.runs.schedulers.slurm import _explain_pending_reason as explain\n"
    explain += f"print(explain('{job} PENDING, PartitionNodeLimit', ''))"
    answer = slurm.call(sys.executable, "-c", explain)
    slurm.cancel_all_jobs()
    slurm.call("scontrol", "delete", "partition=secret")
    assert "it asks for 2 nodes, and the partition has 1" in answer


@pytest.mark.smoke
def test_killed_ranks_restart_in_the_same_allocation(
    site: Site, slurm: Slurm, expected: dict[int, float]
) -> None:
    run = site.folder / "runs/job"
    job = site.submit(site.config(STEPS, SLOW_S), *FOUR)
    reach(slurm, job, run, 25)
    slurm.cluster.on("node3", ["pkill", "-KILL", "-f", "hpctrain train"])
    table = slurm.wait(job)  # gives up long before the time limit would end the other ranks
    assert (table["JobState"], table["Restarts"]) == ("COMPLETED", "0"), site.log("runs/job", job)
    assert losses(run) == expected
    assert "continues after step 20 from step-00000020" in site.log("runs/job", job)


def test_a_lost_node_requeues_the_job_and_it_resumes(
    site: Site, slurm: Slurm, expected: dict[int, float]
) -> None:
    run = site.folder / "runs/job"
    job = site.submit(site.config(STEPS, SLOW_S), *FOUR)
    reach(slurm, job, run, 25)
    slurm.cluster.kill_node("node4")
    requeued(slurm, job)
    slurm.cluster.start_node("node4")
    slurm.start_slurmd("node4")
    at_once(slurm, job)
    assert slurm.wait(job)["JobState"] == "COMPLETED", site.log("runs/job", job)
    assert losses(run) == expected


def test_hung_ranks_are_gone_before_the_restart(site: Site, slurm: Slurm) -> None:
    run = site.folder / "runs/job"
    options = ("--nodes", "3", "--time", "10m", "--env", "HPCTRAIN_HEARTBEAT_TIMEOUT=20")
    job = site.submit(site.config(STEPS, SLOW_S), *options)
    reach(slurm, job, run, 25)
    hung = slurm.call("scontrol", "show", "hostnames", slurm.job(job)["NodeList"]).split()[1]
    slurm.cluster.on(hung, ["bash", "-c", "pkill -STOP --ns $$ --nslist uts -f 'hpctrain trai[n]'"])
    slurm.until(job, lambda _: status(run)["attempt"] == 2, "restarted")
    assert "T" not in slurm.cluster.on(hung, ["ps", "axho", "stat"])
    table, log = slurm.wait(job), site.log("runs/job", job)
    assert (table["JobState"], table["Restarts"]) == ("COMPLETED", "0"), log


def test_a_requeued_job_avoids_the_node_whose_gpu_failed_twice(site: Site, slurm: Slurm) -> None:
    (site.folder / "train.py").write_text(
        "import socket\n"
        "if socket.gethostname() == 'node2':\n"
        "    raise RuntimeError('CUDA error: CUDA-capable device(s) is/are busy or unavailable')\n"
    )
    job = site.submit("--nodes=3", "--time=10m", "--", "train.py")
    at_once(slurm, job)
    table, log = slurm.wait(job), site.log("runs/train", job)
    assert (table["JobState"], table["ExcNodeList"]) == ("COMPLETED", "node2"), log
    assert "the next attempt avoids node2" in log
    assert "attempt 3 ended with 0" in log


def test_a_spare_node_takes_the_place_of_a_lost_one(site: Site, slurm: Slurm) -> None:
    run = site.folder / "runs/job"
    job = site.submit(site.config(STEPS, SLOW_S), "--nodes", "3", "--spare", "1", "--time", "10m")
    reach(slurm, job, run, 25)
    slurm.cluster.kill_node("node2")
    killed_s = time.time()
    try:
        reach(slurm, job, run, STEPS)
    finally:
        slurm.cluster.start_node("node2")
        slurm.start_slurmd("node2")  # until then SLURM shows the job as completing
    table, log = slurm.wait(job), site.log("runs/job", job)
    assert (table["JobState"], table["Restarts"]) == ("COMPLETED", "0"), log
    assert "nodes: node1 node2 node3 node4; responding: node1 node3 node4" in log
    again_s = min(line["time_s"] for line in lines(run) if line["attempt"] == 2) - killed_s
    print(f"training again after {again_s:.1f} s")
    assert again_s < 150, "SLURM itself takes 300 s to notice"
    reference = Site(site.folder / "reference", None)
    reference.folder.mkdir()
    slurm.cluster.run(
        ["hpctrain", "train", reference.config(STEPS), "--out", "run"],
        ranks=3, per_node=1, cwd=reference.folder, extra=site.environment,
    )  # fmt: skip
    assert losses(run) == losses(reference.folder / "run")


def test_min_nodes_allows_a_restart_on_fewer_nodes(site: Site, slurm: Slurm) -> None:
    run = site.folder / "runs/job"
    job = site.submit(
        site.config(STEPS, SLOW_S), "--nodes", "4", "--min-nodes", "2", "--time", "10m"
    )
    reach(slurm, job, run, 25)
    slurm.cluster.kill_node("node3")
    try:
        reach(slurm, job, run, STEPS)
    finally:
        slurm.cluster.start_node("node3")
        slurm.start_slurmd("node3")
    table, log = slurm.wait(job), site.log("runs/job", job)
    assert (table["JobState"], table["Restarts"]) == ("COMPLETED", "0"), log
    assert "responding: node1 node2 node4" in log
    assert "3 ranks on 3 nodes" in log


@pytest.mark.timeout(400)
def test_losing_the_batch_host_requeues_a_job_despite_its_spare_node(
    site: Site, slurm: Slurm
) -> None:
    run = site.folder / "runs/job"
    job = site.submit(site.config(STEPS, SLOW_S), "--nodes", "3", "--spare", "1", "--time", "10m")
    reach(slurm, job, run, 25)
    slurm.cluster.kill_node("node1")
    # What SLURM does by itself after SlurmdTimeout.
    slurm.call("scontrol", "update", "NodeName=node1", "State=DOWN", "Reason=lost")
    requeued(slurm, job)
    slurm.cluster.start_node("node1")
    slurm.start_slurmd("node1")
    at_once(slurm, job)
    table, log = slurm.wait(job), site.log("runs/job", job)
    assert (table["JobState"], table["Restarts"]) == ("COMPLETED", "1"), log
    assert "continues after step 20 from step-00000020" in log


@pytest.mark.timeout(400)
def test_a_preempted_job_saves_within_its_grace_time(
    site: Site, slurm: Slurm, expected: dict[int, float]
) -> None:
    run = site.folder / "runs/job"
    job = site.submit(site.config(STEPS, 3 * SLOW_S), *FOUR)
    reach(slurm, job, run, 5)
    urgent = slurm.sbatch(
        "-N4", "--exclusive", "--partition=urgent", "--wrap=sleep 1", cwd=site.folder
    )
    assert slurm.wait(urgent)["JobState"] == "COMPLETED"
    at_once(slurm, job)
    table = slurm.until(
        job, lambda now: now["JobState"] in ENDED or now["Restarts"] == "2", "at its end"
    )
    if table["JobState"] not in ENDED:
        at_once(slurm, job)  # from 24.05 on SLURM starts such a job once more
    table, log = slurm.wait(job), site.log("runs/job", job)
    assert table["JobState"] == "COMPLETED", log
    assert "attempt 1 ended with 75" in log
    assert "continues after step 20" not in log, "it saved the step that it was at"
    assert losses(run) == expected


def test_duplicate_job_whose_start_fails_is_not_requeued(site: Site, slurm: Slurm) -> None:
    """If it were requeued, it would continue the run as soon as the first job is stopped."""
    run = site.folder / "runs/job"
    first = site.submit(site.config(2000, 0.1), *FOUR)
    reach(slurm, first, run, 25)
    script = next((site.folder / "runs/job.job").glob("*.sh"))
    second = slurm.sbatch(str(script), cwd=site.folder)
    until = time.monotonic() + 60
    while "has this run; waiting" not in "".join(
        log.read_text() for log in run.with_suffix(".job").glob(f"*-{second}.log")
    ):
        assert time.monotonic() < until
        time.sleep(0.2)
    slurm.cluster.on("node2", ["pkill", "-KILL", "--newest", "-f", "hpctrain train"])
    table, log = slurm.wait(second), site.log("runs/job", second)
    assert (table["JobState"], table["Restarts"]) == ("FAILED", "0"), log
    assert "another job is training runs/job, so this one is not restarted" in log
    slurm.call("scancel", first)
    slurm.wait(first)


def test_scancel_stops_the_run_and_leaves_no_rank_behind(site: Site, slurm: Slurm) -> None:
    run = site.folder / "runs/job"
    job = site.submit(site.config(2000, 0.1), *FOUR)
    reach(slurm, job, run, 5)
    slurm.call("scancel", job)
    table = slurm.wait(job)
    assert (table["JobState"], table["Restarts"]) == ("CANCELLED", "0"), site.log("runs/job", job)
    until = time.monotonic() + 20
    for node in slurm.cluster.plan.names:
        while "hpctrain train" in slurm.cluster.on(node, ["ps", "axww"]):
            assert time.monotonic() < until, f"ranks are left on {node}"
            time.sleep(0.2)
    # srun gives ranks the whole KillWait, so they save even then.
    assert status(run)["state"] == "stopped"


def test_several_seeds_become_a_job_array_with_one_run_each(site: Site, slurm: Slurm) -> None:
    job = site.submit(
        site.config(5), "--nodes", "1", "--ranks-per-node", "2", "--time", "5m", "--seeds", "3,5"
    )
    slurm.wait(f"{job}_0")
    slurm.wait(f"{job}_1")
    runs = [losses(site.folder / f"runs/job-seed-{seed}") for seed in (3, 5)]
    assert all(len(run) == 5 for run in runs)
    assert runs[0] != runs[1]


def test_an_impossible_job_is_refused_before_it_is_queued(site: Site, slurm: Slurm) -> None:
    options = ["--scheduler", "slurm", "--nodes", "9", "--time", "5m", "--dry-run"]
    command = ["hpctrain", "submit", site.config(5), *options]
    process = slurm.cluster.start(command, cwd=site.folder, stdout=-1, stderr=-2)
    out, _ = process.communicate()
    assert process.returncode == 69
    assert "--test-only" in out


SWITCHES = [["core", "leaf1"], ["core", "leaf1"], ["core", "leaf2"], ["core", "leaf2"]]


def test_the_topology_command_reports_the_switches_of_each_node_under_srun(
    site: Site, slurm: Slurm
) -> None:
    step = ["srun", "--mpi=pmix", "-N4", "-n8", "--ntasks-per-node=2"]
    draw = ["hpctrain", "topology", "--groups", "switch", "--json"]
    result = json.loads(slurm.call(*step, *draw, cwd=site.folder))
    assert [node["host"] for node in result["nodes"]] == slurm.cluster.plan.names
    assert [node["switches"] for node in result["nodes"]] == SWITCHES
    assert result["groups"] == [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.parametrize("by", ["slurm", "agent"])
def test_switches_are_known_under_mpirun_only_if_slurm_starts_its_daemons(
    by: str, site: Site, slurm: Slurm
) -> None:
    """Daemons that are started over ssh inherit the topology address of mpirun's node."""
    script = site.folder / "job.sh"
    agent = "export OMPI_MCA_plm=rsh PRTE_MCA_plm=ssh\n" if by == "agent" else ""
    start = "mpirun -n 4 --map-by ppr:1:node hpctrain topology --json"
    script.write_text(f"#!/bin/sh\n{agent}{start}\n")
    apart = "--output=out", "--error=err"  # now and then mpirun warns of a setpgid that came late
    job = slurm.sbatch("-N4", "--ntasks-per-node=1", *apart, script.name, cwd=site.folder)
    assert slurm.wait(job)["JobState"] == "COMPLETED"
    result = json.loads((site.folder / "out").read_text())
    switches = [node["switches"] for node in result["nodes"]]
    if by == "slurm":
        assert switches == SWITCHES
    else:
        assert switches == [None] * 4
        assert "node1" in result["switches_unknown"]
