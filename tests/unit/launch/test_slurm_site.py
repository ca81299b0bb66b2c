"""A SLURM job keeps the options of a manual sbatch, and no variable misleads hpctrain's queries."""

from __future__ import annotations

import os

import pytest

from hpctrain.launch.submit import render_job_script
from hpctrain.runs.schedulers.slurm import SlurmScheduler
from tests.support.job_fakes import SLEEP, FakePrograms
from tests.support.scripted_job import CHAIN, SLURM

pytestmark = pytest.mark.slow

ANSWERS = '#!/bin/bash\n[ "$1" = begin ] && echo action=start || echo action=requeue'
SBATCH = """#!/bin/bash
for word in ${REJECTED-}; do
    [[ " $* " != *" $word "* ]] || { echo "sbatch: error: invalid" >&2; exit 1; }
done
[[ " $* " != *" --qos=long "* || " $* " = *" --partition=big "* ]] || exit 1
[ "$1" != --test-only ] || exit 0
printf '%s\\0' "$@" >>"$FAKE/sbatch"
env -0 >"$FAKE/environment-next"
"""
JOB_VARIABLES = {
    "SLURM_JOB_ACCOUNT": "mine",
    "SLURM_JOB_PARTITION": "big",
    "SLURM_JOB_QOS": "long",
    "SLURM_NTASKS_PER_NODE": "4",
    "SLURM_MEM_PER_NODE": "4096",
}
FROM_VARIABLES = [
    *("--account=mine", "--partition=big", "--qos=long", "--nodes=2", "--ntasks-per-node=4"),
    *("--cpus-per-task=3", "--mem=4096"),
]
RECORD = """JobId=7 JobName=run
   RunTime=00:00:01 TimeLimit=1-00:00:00 TimeMin=N/A
   Features=a100|h100 DelayBoot=00:00:00
   OverSubscribe=NO Contiguous=0
   TresPerNode=gres:gpu:a100:4,gres/nvme=1
"""
FROM_RECORD = [
    *("--time=1-00:00:00", "--gres=gpu:a100:4,nvme:1", "--constraint=a100|h100", "--exclusive"),
]


@pytest.fixture
def fakes(tmp_path):
    (tmp_path / CHAIN.folder).mkdir(parents=True)
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("job-script", ANSWERS)
    fakes.add("sbatch", SBATCH)
    (fakes.folder / "job-record").write_text(RECORD)
    fakes.plan(75)
    return fakes


def follow_up(fakes, directives="", **variables):
    """Run a job of a chain; return the options that its successor has copied, and the log."""
    script = render_job_script(CHAIN, SLURM).replace("\n\nout=", f"\n{directives}\nout=", 1)
    _, log = fakes.run(script, fakes.folder.parent, **JOB_VARIABLES, **variables)
    *copied, export, path = fakes.recorded_argv("sbatch")
    assert (export, path) == ("--export=ALL,HPCTRAIN_ATTEMPT=2,HPCTRAIN_SUCCEEDS=7", CHAIN.script)
    return copied, log


def test_a_follow_up_job_keeps_the_options_and_variables_of_its_job(fakes):
    given = {"TOKEN": "a, b", "SQUEUE_STATES": "PD", "SLURM_TIME_FORMAT": "relative"}
    copied, log = follow_up(fakes, SBATCH_WAIT=1, **given)
    assert copied == FROM_VARIABLES + FROM_RECORD
    assert "lacks" not in log
    assert given.items() <= fakes.environment().items()
    assert given.items() <= fakes.environment("next").items()
    assert "SBATCH_WAIT" not in fakes.environment("next")


def test_gpus_are_requested_only_once(fakes):
    copied, _ = follow_up(fakes, SLURM_GPUS_PER_NODE="a100:4")
    assert {"--gpus-per-node=a100:4", "--gres=nvme:1"} <= set(copied)


@pytest.mark.parametrize(
    ("tres", "options"),
    [
        ("cpu=8,gres/gpu=1", ["--gpus-per-task=1"]),
        ("cpu:8,gres/gpu:a100:2", ["--gpus-per-task=a100:2"]),
        ("gres/gpu:a100=2,gres/gpumem=4", ["--gpus-per-task=a100:2"]),
        ("cpu=8", []),
    ],
)
def test_a_follow_up_job_keeps_its_gpus_per_task_and_its_reservation(tres, options, fakes):
    copied, _ = follow_up(fakes, SLURM_TRES_PER_TASK=tres, SLURM_JOB_RESERVATION="course")
    added = [word for word in copied if word not in FROM_VARIABLES + FROM_RECORD]
    assert added == ["--reservation=course", *options]


@pytest.mark.parametrize(("attempt", "is_queued"), [(1, False), (2, True), (999, False)])
def test_a_later_job_that_cannot_write_its_history_returns_to_the_queue(
    attempt, is_queued, fakes, tmp_path
):
    lines = f"""rc=73 attempt={attempt} state=state count_all=yes user_stop=''
        max_attempts=20 max_failures=2; requeue_within_limits; echo $action >action"""
    fakes.call("slurm", lines, tmp_path)
    assert (tmp_path / "action").read_text() == ("requeue\n" if is_queued else "exit\n")


def test_a_choice_that_the_script_leaves_to_slurm_stays_open(fakes):
    (fakes.folder / "job-record").write_text("TimeLimit=02:00:00 TimeMin=01:00:00")
    copied, _ = follow_up(fakes, "#SBATCH -p small,big --qos=long,short\n#SBATCH --nodes=2-4")
    assert copied == ["--account=mine", "--ntasks-per-node=4", "--cpus-per-task=3", "--mem=4096"]


def test_a_silent_controller_costs_only_the_options_of_its_record(fakes):
    (fakes.folder / "job-record").unlink()
    copied, log = follow_up(fakes)
    assert copied == FROM_VARIABLES
    assert "the next job lacks any --time, --gres, --constraint and --exclusive" in log


@pytest.mark.parametrize("rejected", ["--account=mine", "--qos=long --mem=4096"])
def test_only_the_rejected_options_are_left_out(rejected, fakes):
    copied, log = follow_up(fakes, REJECTED=rejected)
    assert copied == [word for word in FROM_VARIABLES + FROM_RECORD if word not in rejected.split()]
    assert log.count("the next job lacks") == len(rejected.split())
    assert all(f"lacks {word}" in log for word in rejected.split())


def test_a_busy_controller_costs_no_option(fakes):
    busy = '[ -e "$FAKE/slept" ] || { echo Unable to contact slurm controller >&2; exit 1; }'
    fakes.add("sbatch", SBATCH.replace("\n", f"\n{busy}\n", 1))
    fakes.add("sleep", SLEEP.replace("\n", '\n[ "$1" = 10 ] || exec /bin/sleep 0.1\n', 1))
    assert follow_up(fakes)[0] == FROM_VARIABLES + FROM_RECORD


MISLEADING = {
    "SLURM_TIME_FORMAT": "relative",
    "SLURM_CLUSTERS": "one,two",
    "SQUEUE_PARTITION": "other",
    "SINFO_PARTITION": "other",
    "SCANCEL_INTERACTIVE": "1",
}


def test_no_variable_reaches_the_queries_of_a_job(fakes, tmp_path):
    spy = '#!/bin/bash\nenv >>"$FAKE/seen-${0##*/}"\necho 7.0'
    for name in ("squeue", "sinfo", "scontrol", "scancel"):
        fakes.add(name, spy)
    lines = """job=7 rc=1 limit_s=9 after_stop=requeue
        read_time_limit; read_job_state; is_preemptible; before_probe; requeue
        terminated=yes; read_job_state"""
    fakes.call("slurm", lines, tmp_path, **MISLEADING)
    for name in ("squeue", "sinfo", "scontrol", "scancel"):
        seen = (fakes.folder / f"seen-{name}").read_text()
        assert [variable for variable in MISLEADING if f"{variable}=" in seen] == []


def test_python_finds_a_job_in_a_hidden_partition_of_a_named_cluster(fakes, monkeypatch):
    squeue = """#!/bin/bash
        echo "CLUSTER: one"
        [[ -z $SQUEUE_STATES && $* =~ --all|--jobs && $* != *gone* ]] || exit 0
        [[ $* = *%L ]] && echo 10:00 || echo RUNNING"""
    fakes.add("squeue", squeue)
    monkeypatch.setenv("PATH", f"{fakes.bin}:{os.environ['PATH']}")
    monkeypatch.setenv("SQUEUE_STATES", "PD")
    scheduler = SlurmScheduler()
    assert scheduler.get_job_state("run", "one") == "running"
    assert scheduler.get_job_state("gone", "one") is None
    assert scheduler.get_time_left_s("7") == 600
