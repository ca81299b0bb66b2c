"""A job script ends attempts that hang, and neither ends nor gives up healthy ones."""

from __future__ import annotations

import shlex
import sys
from dataclasses import replace

import pytest

from hpctrain.errors import UsageError
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.submit import render_job_script
from hpctrain.launch.submit_options import make_submit_request
from tests.support.job_fakes import LAUNCHER, SLEEP, FakePrograms
from tests.support.scripted_job import CHAIN, JOB, SLURM, until

pytestmark = pytest.mark.slow

PROGRAM = replace(JOB, user_argv=("train.py",))
ANSWERS = """#!/bin/bash
echo "$*" >>"$FAKE/questions"
[ "$1" = begin ] && echo action=start || echo action=exit
"""
WRITE_STATUS = """echo '{"exit_code": null, "job_id": "7"}' >runs/run/status.json"""
REPORT_EXIT = """mkdir "$HPCTRAIN_REPORTS"; echo '{"kind": "exit"}' >"$HPCTRAIN_REPORTS/1.json" """
AWAIT_POLLS = 'until [[ $(grep -cs 3 "$FAKE/slept") -gt 12 ]]; do /bin/sleep 0.02; done'


@pytest.fixture
def fakes(tmp_path):
    (tmp_path / "runs/run.job").mkdir(parents=True)
    (tmp_path / "runs/run").mkdir()
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("job-script", ANSWERS)
    fakes.add("sleep", SLEEP)
    return fakes


def run_with_log(fakes, job, srun):
    """Run a job whose srun is the given bash text; return its exit code and its log file's text."""
    fakes.add("srun", f'#!/bin/bash\necho "$*"\n{srun}\n')
    script = "exec &>>slurm-7.log\n" + render_job_script(job, SLURM)
    code, _ = fakes.run(script, fakes.folder.parent)
    return code, (fakes.folder.parent / "slurm-7.log").read_text()


def render(tmp_path, profile="", **options):
    path = tmp_path / "site.toml"
    path.write_text(f'scheduler = "slurm"\n{profile}')
    request = make_submit_request({"site": str(path), **options}, program=("train.py",))
    site, job = build_job_from_request(request)
    return render_job_script(job, site)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "no"),
        ({"launcher": "srun"}, "no"),
        ({"max_attempts": 20}, "yes"),
        ({"profile": "max_attempts = 20", "launcher": "srun"}, "yes"),
        ({"after_stop": "exit"}, "yes"),
    ],
)
def test_only_an_explicit_max_attempts_counts_every_attempt(options, expected, tmp_path):
    assert f"\ncount_all={expected} " in render(tmp_path, **options)


def test_the_output_watchdog_runs_only_with_the_stall_option(tmp_path):
    for stall, seconds, is_watched in ((None, 1800, False), ("off", 0, False), ("30m", 1800, True)):
        script = render(tmp_path, stall=stall)
        assert f"export HPCTRAIN_STALL={seconds} " in script
        assert ("\nwatch_output=yes" in script) == is_watched
    with pytest.raises(UsageError, match='--stall never: .*30m.*"off"'):
        render(tmp_path, stall="never")


@pytest.mark.parametrize(
    ("source", "is_watched"),
    [
        ("import torch, hpctrain\nhpctrain.track(model)", False),
        ("from loop import fit", False),
        ("from rich.progress import track\ntrack(batches)  # import hpctrain", True),
    ],
)
def test_a_script_that_calls_track_gets_no_output_watchdog(
    source, is_watched, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(source)
    (tmp_path / "loop.py").write_text("import train\nfrom hpctrain import track\ntrack(model)")
    assert ("\nwatch_output=yes" in render(tmp_path, stall="15s")) == is_watched


def test_a_site_profile_can_turn_requeueing_off(tmp_path):
    assert "-requeue" not in render(tmp_path, site="juelich")
    assert "#SBATCH --requeue" in render(tmp_path, site="juelich", after_stop="requeue")


def test_a_chain_submits_the_next_job_if_its_batch_node_is_lost(fakes, tmp_path):
    runs_monitor = '    bash) exec timeout 20 "$@" ;;\n    hpctrain)'
    fakes.add("srun", LAUNCHER.replace("    hpctrain)", runs_monitor))
    fakes.add("sbatch")
    (fakes.folder / "scontrol-code").write_text("1")
    (fakes.folder / "squeue-says").write_text("n2\n")
    fakes.plan(0)
    fakes.run(render_job_script(replace(CHAIN, spare=1), SLURM), tmp_path, SLURM_RESTART_COUNT=0)
    until(lambda: fakes.recorded_argv("scancel") == ["7"], "the old job's end")
    export = "--export=ALL,HPCTRAIN_ATTEMPT=2,HPCTRAIN_SUCCEEDS=7"
    assert fakes.recorded_argv("sbatch") == ["--nodes=2", "--cpus-per-task=3", export, JOB.script]
    assert (fakes.folder / "sbatch-saw").read_text() == "unset unset\n"


@pytest.mark.parametrize(
    ("answers", "can_write", "requeues"), [("nnn", True, 2), ("nnynn", True, 5), ("nnn", False, 2)]
)
def test_only_consecutive_attempts_without_a_restart_decision_end_a_run(
    answers, can_write, requeues, fakes, tmp_path
):
    script = render_job_script(replace(JOB, max_attempts=3, counts_all_attempts=False), SLURM)
    if not can_write:
        (tmp_path / "runs/run.job").rmdir()
    for attempt, answer in enumerate(answers, 22):
        reply = "echo action=requeue" if answer == "y" else "exit 1"
        fakes.add("job-script", ANSWERS.replace("echo action=exit", reply))
        fakes.plan(75)
        fakes.run(script, tmp_path, HPCTRAIN_ATTEMPT=attempt)
    assert fakes.recorded_argv("scontrol") == ["requeue", "7"] * requeues


@pytest.mark.parametrize(
    ("start", "ending", "grace_s"),
    [
        ("", "Killed", "1"),
        ("", "Exited with exit code 1", "1"),
        ("", "Exited with exit code 78", "30"),
        (REPORT_EXIT, "Exited with exit code 1", "30 1"),
        ("", "Terminated", "30"),
        (WRITE_STATUS, "Killed", "10"),
        (WRITE_STATUS, "Out Of Memory", "10"),
        (WRITE_STATUS, "Exited with exit code 70", "30"),
        (WRITE_STATUS, "Exited with exit code 75", "90"),
    ],
)
def test_a_failed_or_stopped_rank_starts_the_grace_period_of_the_others(
    start, ending, grace_s, fakes
):
    srun = f"{start}\necho 'srun: error: n2: tasks 2-3: {ending}' >&2\nexec /bin/sleep 60"
    assert run_with_log(fakes, PROGRAM, srun)[0] == 143
    assert set((fakes.folder / "slept").read_text().split()) - {"3"} == set(grace_s.split())


@pytest.mark.parametrize("ending", ["Killed", "Exited with exit code 70"])
def test_a_killed_rank_is_reported_to_the_other_ranks(ending, fakes, tmp_path):
    report = f"echo 'srun: error: n2: task 1: {ending}' >&2"
    run_with_log(fakes, PROGRAM, f'mkdir "$HPCTRAIN_REPORTS"\n{report}\nexec /bin/sleep 60')
    assert any(tmp_path.glob("runs/run.job/*/killed")) == (ending == "Killed")


ABORT = "error: *** STEP 7.0 ON n1 CANCELLED AT 2027-01-01T00:00:00 DUE TO TASK FAILURE ***"


@pytest.mark.parametrize(
    ("start", "notice", "endings", "launcher_code"),
    [
        (WRITE_STATUS, ABORT, ["Exited with exit code 70"], 70),
        (REPORT_EXIT, ABORT, ["Terminated", "Exited with exit code 3"], 3),
        (WRITE_STATUS, ABORT, ["Killed", "Exited with exit code 71"], 137),
        # In the other cases the ranks may be saving, and so end by themselves.
        (WRITE_STATUS, ABORT, ["Terminated", "Exited with exit code 75"], 0),
        (WRITE_STATUS, ABORT, [], 0),
        ("", ABORT, ["Exited with exit code 1"], 0),
        (WRITE_STATUS, ABORT.replace("7.0", "77.0"), ["Terminated"], 0),
        (WRITE_STATUS, ABORT.replace("TASK FAILURE", "PREEMPTION"), ["Terminated"], 0),
    ],
)
def test_only_an_aborted_step_is_killed_before_kill_wait(
    start, notice, endings, launcher_code, fakes
):
    lines = [notice, *(f"srun: error: n2: task 1: {ending}" for ending in endings)]
    report = shlex.quote("\n".join(lines))
    rest = "exec /bin/sleep 60" if launcher_code else AWAIT_POLLS
    run_with_log(fakes, PROGRAM, f"trap '' TERM\n{start}\necho {report} >&2\n{rest}")
    assert f" launcher_code={launcher_code} " in (fakes.folder / "questions").read_text()


def test_neither_a_success_nor_an_earlier_failure_starts_the_grace_period(fakes, tmp_path):
    (tmp_path / "slurm-7.log").write_text("srun: error: n2: task 1: Killed\n")
    code, log = run_with_log(fakes, PROGRAM, AWAIT_POLLS)
    assert code == 0
    assert "--kill-on-bad-exit=0 --wait=0 " in log


@pytest.mark.cold
def test_a_silent_program_prints_its_stack_and_is_ended(fakes, tmp_path):
    (tmp_path / "train.py").write_text("import time\nopen('up', 'w').close(); time.sleep(60)")
    # Time passes only once the program hangs, and no longer when it has been signaled.
    clock = "until [ -e up ]; do /bin/sleep 0.02; done; ! ls runs/*/*.stalled || /bin/sleep 5"
    fakes.add("sleep", SLEEP.replace("\n", f"\n{clock}\n", 1))
    srun = f"exec {shlex.quote(sys.executable)} -m hpctrain run train.py"
    code, log = run_with_log(fakes, replace(PROGRAM, stall_s=6), srun)
    assert code == 71
    assert 'train.py", line 2 in <module>' in log
    assert "stalled=yes" in (fakes.folder / "questions").read_text()


@pytest.mark.parametrize("life", ["echo step >>slurm-7.log", f"set -C; {WRITE_STATUS}"])
def test_a_program_that_prints_or_is_tracked_is_left_alone(life, fakes):
    fakes.add("sleep", SLEEP.replace("\n", f"\n{life}\n", 1))
    run_with_log(fakes, replace(PROGRAM, stall_s=6), AWAIT_POLLS)
    assert "stalled=no launcher_code=0" in (fakes.folder / "questions").read_text()


def test_sigterm_that_also_kills_the_launcher_does_not_hang_the_script(fakes, tmp_path):
    fakes.add("srun", "#!/bin/bash\n/bin/sleep 0.05\nkill $PPID $$\n")
    other_child = "tail -f --pid=$$ /dev/null &>/dev/null &"
    script = render_job_script(JOB, SLURM.model_copy(update={"setup": [other_child]}))
    for _ in range(12):
        with fakes.start(script, tmp_path) as process:
            try:
                assert process.wait(30) > 128
            finally:
                process.kill()
