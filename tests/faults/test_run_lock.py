"""Only one of two jobs on a run directory trains, and a stale lock never blocks a resume."""

from __future__ import annotations

import sys
import time
from pathlib import Path

from benchmarks.faults import lock_races
from hpctrain.runs import status_text
from hpctrain.runs.status import read_status
from tests.faults.conftest import HANGS_S, Job, Jobs, wait_for_steps
from tests.support.recorded import lines

ELSEWHERE = (sys.executable, str(Path(__file__).with_name("elsewhere.py")))
LONG = """
base = "base.toml"
name = "job"
[model]
kind = "misbehaving:calm"
[model.args]
sleep_s = 0.05
[checkpoint]
every_steps = 5
[train]
epochs = 10000
"""


def start(jobs: Jobs, run: Path, node: str, **environment: str) -> Job:
    """`hpctrain train --resume auto` on a host of that name.

    Its variables are set behind the launcher, which would look for the scheduler's own commands.
    """
    config = jobs.folder / "long.toml"
    config.write_text(LONG)
    variables = [f"{name}={value}" for name, value in environment.items()]
    arguments = ("train", str(config), "--out", str(run), "--resume", "auto")
    return jobs.run(1, "env", *variables, *ELSEWHERE, node, *arguments)


def assert_each_step_once(run: Path) -> None:
    steps = [line["step"] for line in lines(run)]
    assert steps == list(range(1, len(steps) + 1))


def test_of_two_jobs_started_at_once_one_trains(jobs):
    run = jobs.folder / "run"
    pair = [start(jobs, run, "node1") for _ in range(2)]
    until = time.monotonic() + HANGS_S
    while all(job.process.poll() is None for job in pair) and time.monotonic() < until:
        time.sleep(0.1)
    refused, owner = sorted(pair, key=lambda job: job.process.poll() is None)
    assert refused.wait() == 2, refused.text()
    assert "this run is still running (process" in refused.text()
    wait_for_steps(run, 6, owner)
    status_text.request_stop(run)
    assert owner.wait() == 75, owner.text()
    assert_each_step_once(run)


def test_only_a_restart_or_successor_of_a_job_takes_its_run_over_on_another_node(jobs):
    run = jobs.folder / "run"
    first = start(jobs, run, "node1", SLURM_JOB_ID="12")
    wait_for_steps(run, 6, first)

    stranger = start(jobs, run, "node2")
    assert stranger.wait() == 2, stranger.text()
    assert "on node1, job 12); stop it with `hpctrain stop" in stranger.text()

    # The scheduler gave the first node up, though it lives, and started the job on another one.
    second = start(jobs, run, "node2", SLURM_JOB_ID="12", SLURM_RESTART_COUNT="1")
    assert first.wait() == 73, first.text()
    assert "on node2, job 12 has taken this run over" in first.text()
    wait_for_steps(run, 10, second, attempt=2)

    # Killed without a word, and continued at once where nobody can see that it is dead.
    second.kill()
    third = start(jobs, run, "node3", SLURM_JOB_ID="13", HPCTRAIN_SUCCEEDS="12")
    wait_for_steps(run, 10, third, attempt=3)
    assert "gave no sign of life" not in third.text(), "it did not listen for a minute"
    status_text.request_stop(run)
    assert third.wait() == 75, third.text()
    assert_each_step_once(run)
    assert read_status(run).host == "node3"


def test_only_one_of_two_racing_jobs_trains_at_a_time_on_a_slow_file_system():
    """Varies the order of the lock's file operations, as benchmarks/faults/lock_races.py does."""
    results = lock_races.run_pairs(28, seed=3, parallel=7)
    assert not [result for result in results if not result["good"]]
