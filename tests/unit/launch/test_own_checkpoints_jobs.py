"""Job scripts and the real `hpctrain run` carry a program with its own checkpoints."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from hpctrain.cli.run_status import describe_runs
from hpctrain.errors import UsageError
from hpctrain.launch.job_monitor import stop_run
from hpctrain.launch.own_checkpoints.options import parse_own_checkpoints
from hpctrain.launch.own_checkpoints.record import read_record
from hpctrain.launch.submit import render_job_script
from hpctrain.runs.lock.open_run import open_and_lock_run_folder
from hpctrain.runs.status import get_process_start_ticks
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import JOB, SLURM, until

pytestmark = [pytest.mark.slow, pytest.mark.cold]
RUN = Path("runs/run")
IDLE = 'echo $$ >"pid$RANK"; touch "ready$RANK"; while :; do sleep 0.05; done'
WRAPPED_TRAINER = """
import multiprocessing, os, pathlib, signal, time
Process = multiprocessing.get_context("fork").Process

def train(wrapper):
    worker = Process(target=time.sleep, args=(60,), daemon=True)
    worker.start()
    signals = []
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
    pathlib.Path("ready0").touch()
    while not signals:
        time.sleep(0.05)
    time.sleep(0.7)
    pathlib.Path("1.pt").write_text(f"{worker.is_alive()} {os.getppid() == wrapper}")

Process(target=train, args=(os.getpid(),)).start()
"""


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def run_job(tmp_path):
    fakes = FakePrograms(tmp_path / "fakes")
    real = f'[ "$1" = run ] || exec "$@"\nexec {sys.executable} -m hpctrain "$@"'
    fakes.add("hpctrain", f"#!/bin/bash\n{real}\n")

    def run(program, restarts=0, **fields):
        fields = {"own_checkpoints": parse_own_checkpoints("*.pt", "-r {checkpoint}", "")} | fields
        job = replace(JOB, user_argv=("bash", "-c", program, "-"), **fields)
        script = render_job_script(job, SLURM)
        return fakes.run(script, tmp_path, SLURM_RESTART_COUNT=restarts)

    return run


@pytest.fixture
def start_ranks():
    parents = []

    def start(*programs, options=()):
        command = [sys.executable, "-m", "hpctrain", "run", "--ddp", f"--out={RUN}", *options]
        command += ["--checkpoints=*.pt", "--", "bash", "-c", 'eval "$PROGRAM"']
        for rank, program in enumerate(programs):
            env = {"PMI_RANK": str(rank), "PMI_SIZE": str(len(programs)), "PROGRAM": program}
            parents.append(subprocess.Popen(command, env=os.environ | env, start_new_session=True))
        until(lambda: len(list(Path().glob("ready?"))) == len(programs), "the programs' start")
        return parents

    yield start
    for parent in parents:
        with suppress(ProcessLookupError):
            os.killpg(parent.pid, signal.SIGKILL)
        parent.wait()


def wait_for(parents):
    return [parent.wait(30) for parent in parents]


def test_a_checkpoint_name_with_shell_characters_is_passed_as_one_argument(run_job):
    name = """a 'b' "c" $(touch bad) step 0.pt"""
    Path("name").write_text(name)
    code, log = run_job('(($#)) || { echo >"$(<name)"; kill -9 $$; }; printf "%s\\n" "$@" >got')
    assert code == 0, log
    assert "attempt 1 ended with 137" in log
    assert Path("got").read_text().splitlines() == ["-r", name]
    assert not Path("bad").exists()
    status = describe_runs(RUN, as_json=False)
    assert all(text in status for text in (name, "complete", "in 2 attempts")), status


def test_a_program_that_starts_over_ends_within_three_attempts(run_job):
    for restarts in range(3):  # each attempt even gets a little further
        _, log = run_job(f"for n in $(seq {restarts + 2}); do echo >$n.pt; done; exit 75", restarts)
        assert ("queueing the next attempt" in log) == (restarts < 2), log
    assert "if the program starts over each time, correct --resume-args" in log


def test_attempts_that_only_overwrite_a_checkpoint_count_toward_max_attempts(run_job):
    for restarts in range(2):
        _, log = run_job("echo >a.pt; exit 75", restarts, max_attempts=2, counts_all_attempts=False)
        assert "ended with 75" in log
        assert ("20 attempts in total" in log) == (restarts == 0)
    assert "all 2 attempts used" in log


def test_a_manual_stop_holds_even_if_the_program_requeues_itself(run_job):
    assert "warning: --checkpoints *.pt has matched nothing" in run_job("exit 75")[1]
    (RUN / "STOP").touch()
    assert "requeued, but ended by hpctrain stop" in run_job("touch ran", 1)[1]
    assert not Path("ran").exists()


def test_a_program_without_checkpoints_gets_a_warning(run_job):
    assert "another attempt will start over" in run_job("exit 75", own_checkpoints=None)[1]


def test_a_stop_reaches_all_ranks_and_waits_for_the_one_that_saves(start_ranks):
    saves = f"trap 'sleep 0.5; echo >1.pt; exit 0' TERM; {IDLE}"
    parents = start_ranks("touch ready0", IDLE, saves)
    stop_run(RUN)
    assert parents[1].wait(30) == 75
    assert Path("1.pt").exists()
    assert wait_for(parents) == [75] * 3


def test_a_checkpoint_written_on_the_signal_is_complete_if_the_program_exits_with_0(start_ranks):
    parents = start_ranks(f"trap 'echo >1.pt; exit 0' TERM; {IDLE}")
    parents[0].terminate()
    assert wait_for(parents) == [75]
    assert read_record(RUN).entries["1.pt"].is_outlived


def test_the_stop_signal_waits_for_a_checkpoint_that_is_being_written(start_ranks):
    writes = f"until grep -q 'gets SIGTERM' {RUN}/logs/*; do touch a.pt ready0; sleep 0.1; done"
    finishes = "touch a.pt; sleep 0.7; echo whole >a.pt; sleep 0.7; echo >b.pt"
    parents = start_ranks(f"{writes}; {finishes}; {IDLE}")
    parents[0].terminate()
    assert wait_for(parents) == [75]
    assert Path("a.pt").read_text() == "whole\n"
    assert Path("b.pt").exists()


def test_the_stop_signal_reaches_a_trainer_behind_wrappers_and_spares_its_worker(start_ranks):
    Path("train.py").write_text(WRAPPED_TRAINER)
    parents = start_ranks(f"trap : EXIT; {sys.executable} -I train.py; touch next")
    parents[0].terminate()
    assert wait_for(parents) == [75]
    assert Path("1.pt").read_text() == "True True"
    assert not Path("next").exists()


def test_a_vanished_checkpoint_ends_the_job(run_job):
    Path("a.pt").write_text("state")
    code, log = run_job("rm a.pt; kill -9 $$")
    assert code == 65, log
    assert "vanished" in log


def test_a_preemption_sends_one_sigterm_and_ends_a_program_that_ignores_it(start_ranks):
    parents = start_ranks(f"trap 'echo TERM >>got' TERM; {IDLE}", options=["--signal-lead=1"])
    os.killpg(parents[0].pid, signal.SIGTERM)
    assert wait_for(parents) == [75]
    assert Path("got").read_text() == "TERM\n"


def test_killing_a_parent_process_leaves_no_program_running(start_ranks):
    parents = start_ranks(IDLE, IDLE)
    parents[0].kill()
    assert wait_for(parents) == [-9, 71]
    pids = [int(path.read_text()) for path in Path().glob("pid?")]
    until(lambda: not any(map(get_process_start_ticks, pids)), "the programs' end")


def test_the_program_starts_with_the_default_handler_for_its_stop_signal(start_ranks):
    check = "import signal; assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL"
    program = f"touch ready0; exec {sys.executable} -c '{check}'"
    assert wait_for(start_ranks(program, options=["--stop-signal=USR1"])) == [0]


def test_the_checkpoints_option_is_refused_for_a_script_that_calls_track(monkeypatch):
    monkeypatch.setenv("HPCTRAIN_STOP_SIGNAL", "TERM")
    with pytest.raises(UsageError, match="leave out --checkpoints"):
        open_and_lock_run_folder("run", RUN, "auto", None).__enter__()


@pytest.mark.parametrize("code", [0, 1])
def test_a_preemption_is_a_clean_exit_only_if_all_ranks_exit_with_0(code, start_ranks):
    programs = [f"trap 'echo >1.pt; exit {each}' TERM; {IDLE}" for each in (0, code)]
    parents = start_ranks(*programs)
    for parent in parents:
        os.killpg(parent.pid, signal.SIGTERM)
    assert wait_for(parents) == [75, 75]
    assert read_record(RUN).entries["1.pt"].has_exited_cleanly == (code == 0)
