"""Signals, crashes, hangs and full disks end a job cleanly, and the resume loses no step."""

from __future__ import annotations

import fcntl
import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from hpctrain.config.loader import load_config
from hpctrain.runs import status_text
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.faults.conftest import HPCTRAIN, HPCTRAIN_ON_JOB_CLOCK, ROOT, Job, Jobs, wait_for_steps
from tests.support.needs import why_no_horovod
from tests.support.recorded import lines, losses

CALM = '[model]\nkind = "misbehaving:calm"\n[model.args]\njitter_s = 0.005\n'


def when(at: int, **settings: Any) -> str:
    """`CALM`, and in step `at` of this start something happens (misbehaving.py)."""
    lines = [f"{name} = {json.dumps(value)}\n" for name, value in {"at": at, **settings}.items()]
    return CALM + "".join(lines)


def checkpoints(run: Path) -> list[int]:
    folders = (run / "checkpoints").glob("step-*")
    return sorted(int(path.name.split("-")[1]) for path in folders if ".tmp" not in path.name)


def assert_continues_exactly(jobs: Jobs, run: Path, config: str, undisturbed: Path) -> str:
    """Resume `run` to its end: every step recorded once, losses equal an undisturbed run's.

    Returns what the job said.
    """
    job = jobs.start(2, "--out", str(run), "--resume", "auto", config=config)
    assert job.wait() == 0, job.text()
    steps = [line["step"] for line in lines(run)]
    assert steps == list(range(1, len(steps) + 1))
    assert losses(run) == losses(undisturbed)
    return job.text()


def train_once(tmp_path_factory: pytest.TempPathFactory, name: str, *args: Any, **kw: Any) -> Path:
    """The folder of a run that all workers of pytest-xdist share, for reading."""
    own = tmp_path_factory.getbasetemp()
    folder = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / name
    with open(folder.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "run").exists():
            folder.mkdir()
            job = Jobs(folder).start(*args, "--out", str(folder / "training"), **kw)
            assert job.wait() == 0, job.text()
            (folder / "training").rename(folder / "run")
    return folder / "run"


@pytest.fixture(scope="session")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The run that all interrupted ones must equal bit by bit: 2 ranks, dropout, Horovod."""
    return train_once(tmp_path_factory, "undisturbed", 2, config=CALM)


@pytest.fixture
def short_run(tmp_path_factory: pytest.TempPathFactory, jobs: Jobs) -> Path:
    """A finished run of one rank, to change."""
    short = train_once(tmp_path_factory, "short", 1, "--set", "train.epochs=0.2")
    return Path(shutil.copytree(short, jobs.folder / "run"))


def assert_stopped(job: Job, run: Path) -> None:
    """The job ended with 75, and all that it did is saved."""
    assert job.wait() == 75, job.text()
    assert max(losses(run)) == checkpoints(run)[-1]
    assert json.loads((run / "status.json").read_text())["state"] == "stopped"


def test_a_stop_request_checkpoints_exits_75_and_resumes_bitwise(jobs, undisturbed):
    """One run, stopped by a signal to a rank, by one to the launcher and by `hpctrain stop`.

    Before it goes on for the last time, its newest checkpoint is damaged.
    """
    run, stop_request = jobs.folder / "run", jobs.folder / "asked"
    again = ("--out", str(run), "--resume", "auto")
    job = jobs.start(2, *again, config=when(5, send=signal.SIGTERM, rank=1))
    assert_stopped(job, run)
    waits = when(5, after=str(stop_request), pause_s=2.5)  # the STOP file is looked for every 2 s
    for attempt in (2, 3):
        job = jobs.start(2, *again, config=waits)
        wait_for_steps(run, 4, job, attempt)
        if attempt == 2:
            job.process.send_signal(signal.SIGUSR1)
        else:
            status_text.request_stop(run)
        stop_request.touch()
        assert_stopped(job, run)
        stop_request.unlink()
    newest = run / "checkpoints" / f"step-{checkpoints(run)[-1]:08d}" / "replicated.safetensors"
    data = bytearray(newest.read_bytes())
    data[-1] ^= 1
    newest.write_bytes(data)
    output = assert_continues_exactly(jobs, run, CALM, undisturbed)
    assert "sha256" in output
    assert newest.parent.name in output


def test_a_run_saves_and_stops_before_its_walltime(jobs):
    run = jobs.folder / "run"
    job = jobs.start(2, "--out", str(run), "--walltime", "1h", config=when(5, time_limit_s=3600))
    assert_stopped(job, run)
    assert "by the deadline" in job.text()


def test_killed_rank_ends_the_job_and_resume_loses_no_step(jobs, undisturbed):
    run = jobs.folder / "run"
    saves = "[checkpoint]\nevery_steps = 5\n"
    killed = when(9, after=saved(run), send=signal.SIGKILL, rank=1)
    job = jobs.start(2, "--out", str(run), config=killed + saves)
    assert job.wait() != 0
    assert checkpoints(run)[-1] == 5
    assert_continues_exactly(jobs, run, CALM + saves, undisturbed)


def saved(run: Path) -> str:
    """Pattern of complete checkpoints."""
    return f"{run}/checkpoints/step-????????"


@pytest.mark.ci_cases("asynchronous")
@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_a_killed_replica_ends_the_job_and_the_run_resumes(jobs, asynchronous):
    run = jobs.folder / "run"
    rule = '[[sync]]\nkind = "leader"\nevery = 4\n' + "asynchronous = true\n" * asynchronous
    rest = f'[checkpoint]\nevery_steps = 5\n[exchange]\nkind = "none"\n{rule}'
    longer = ("--set", "train.epochs=8")  # replicas hear from each other every 16 steps
    killed = when(60, after=saved(run), send=signal.SIGKILL, rank=1)
    job = jobs.start(2, "--out", str(run), *longer, config=killed + rest)
    assert job.wait() != 0
    newest = checkpoints(run)[-1]
    job = jobs.start(2, "--out", str(run), "--resume", "auto", *longer, config=CALM + rest)
    assert job.wait() == 0, job.text()
    assert newest >= 5
    assert min(line["step"] for line in lines(run) if line["attempt"] == 2) > newest
    assert json.loads((run / "status.json").read_text())["state"] == "complete"


def test_an_exception_on_one_rank_is_reported_once_and_ends_all(jobs):
    job = jobs.start(3, config='[model]\nkind = "misbehaving:raises"\n')
    assert job.wait() == 70, job.text()
    text = job.err.read_text()
    assert text.count("RuntimeError: planted: the fifth step of rank 1") == 1
    assert "rank 1/3" in text


@pytest.mark.usefixtures("short_exit_timeout")
def test_rank_that_exits_alone_ends_all(jobs):
    job = jobs.start(2, config='[model]\nkind = "misbehaving:exits"\n')
    assert job.wait() == 3, job.text()


def test_loss_that_is_not_finite_stops_before_the_update(jobs):
    run = jobs.folder / "run"
    config = '[model]\nkind = "misbehaving:not_a_number"\n[checkpoint]\nevery_steps = 2\n'
    job = jobs.start(3, "--out", str(run), config=config)
    assert job.wait() == 70
    text = job.err.read_text()
    assert text.count("is inf or NaN on rank(s) [1]") == 1, text
    assert max(losses(run)) == 4
    assert checkpoints(run)[-1] in (2, 4), "4 waits if 2 was still under way"
    assert json.loads((run / "status.json").read_text())["state"] == "failed"


def test_stalled_rank_is_named_and_ends_the_job(jobs):
    jobs.program = HPCTRAIN_ON_JOB_CLOCK
    stalled = [
        jobs.start(
            3,
            "--out",
            backend,
            config=f'[model]\nkind = "misbehaving:hangs"\n[exchange]\ndense_backend = "{backend}"\n'
            "[watchdog]\nheartbeat_s = 0.2\nwarn_s = 6\nabort_s = 12\n",
        )
        for backend in (["mpi"] if why_no_horovod() else ["mpi", "horovod"])
    ]
    for job in stalled:
        assert job.wait() == 71, job.text()
        text = job.err.read_text()
        assert "rank 1" in text, text
        assert "ranks 0, 2" in text or "rank(s) 0, 2" in text or "ranks [0, 2]" in text, text
        assert "body." in text, "the bucket's tensors are named"
    assert why_no_horovod() or "waking on demand" in stalled[-1].text()


def test_hung_data_loading_ends_the_job_but_slow_loading_does_not(jobs):
    """All others wait for the rank that reads."""
    jobs.program = HPCTRAIN_ON_JOB_CLOCK
    watched = "[train]\nsteps = 2\n[watchdog]\nheartbeat_s = 0.2\nwarn_s = 4\nabort_s = 8\n"
    pauses = "pauses = 30\npause_s = 0.5\n"
    never = jobs.start(2, config=f'{watched}[data]\nkind = "slow_data:never"\n')
    slowly = f'{watched}[data]\nkind = "slow_data:slowly"\n[data.args]\n{pauses}'
    slow = jobs.start(2, config=slowly)
    assert never.wait() == 71, never.text()
    assert slow.wait() == 0, slow.text()
    text = never.err.read_text()
    assert "1 rank(s) wait for 1" in text
    assert 'in the start (reading the data: kind = "slow_data:never") for' in text
    assert "at slow_data.py:" in text


@pytest.mark.parametrize("on_error", ["continue", "stop"])
def test_full_disk_keeps_the_previous_checkpoint(jobs, undisturbed, on_error):
    run = jobs.folder / "run"
    # Once step 8 is saved, no file may grow beyond 4 kB: the save of step 16 fails.
    full = when(9, after=saved(run), file_bytes=4096)
    saves = f'[checkpoint]\nevery_steps = 8\nat_end = false\non_error = "{on_error}"\n'
    job = jobs.start(2, "--out", str(run), config=full + saves)
    code = job.wait()
    assert "checkpoint" in job.text()
    assert checkpoints(run) == [8]
    # "continue" trains to the end; that its last save found no room is told there.
    assert code == 73, job.text()
    assert ("step 29" in job.text() or "step 30" in job.text()) == (on_error == "continue")
    if on_error == "stop":
        assert_continues_exactly(jobs, run, CALM, undisturbed)


class Malicious:
    def __init__(self, target: Path) -> None:
        self.target = target

    def __reduce__(self):
        return (Path.touch, (self.target,))


def test_pickle_in_a_checkpoint_is_not_run(jobs, short_run):
    run = short_run
    folder = run / "checkpoints" / f"step-{checkpoints(run)[-1]:08d}"
    planted = jobs.folder / "executed"
    (folder / "optimizer.pt").write_bytes(pickle.dumps(Malicious(planted)))
    job = jobs.start(1, "--out", str(run), "--resume", "auto")
    assert job.wait() == 0, job.text()
    assert not planted.exists()


def test_another_number_of_ranks_continues_the_same_samples(jobs):
    run = jobs.folder / "run"
    exact = '[train]\ndtype = "float64"\n[model]\nkind = "tests.faults.misbehaving:regular"\n'
    for ranks, steps in ((3, 6), (1, 10), (2, 0)):
        stops = f"[model.args]\nat = {steps}\nsend = {int(signal.SIGUSR1)}\n"
        job = jobs.start(ranks, "--out", str(run), "--resume", "auto", config=exact + stops)
        assert job.wait() == (75 if steps else 0), job.text()
    together = jobs.folder / "together.toml"
    together.write_text('base = "base.toml"\n' + exact)
    uninterrupted = jobs.folder / "whole"
    run_threads(
        2,
        lambda comm: run_training(
            ProcessGroupInfo(comm), load_config(together), TrainCommandOptions(out=uninterrupted)
        ),
    )
    expected, result = losses(uninterrupted), losses(run)
    assert result.keys() == expected.keys()
    for step, loss in expected.items():
        assert result[step] == pytest.approx(loss, rel=1e-10)


def test_existing_run_is_not_overwritten(jobs, short_run):
    run = short_run
    before = (run / "metrics.jsonl").read_bytes()
    job = jobs.start(2, "--out", str(run))
    assert job.wait() == 2
    assert "--resume auto" in job.text()
    assert (run / "metrics.jsonl").read_bytes() == before
    # Continued without a configuration, a run takes the one it was started with.
    job = jobs.command(1, "train", "--resume", str(run))
    assert job.wait() == 0, job.text()
    assert "misbehaving:calm" in job.text()


def test_config_errors_are_reported_once_before_any_communication(jobs):
    slow_rank_0 = 'test "$OMPI_COMM_WORLD_RANK" != 0 || sleep 2; exec "$@" --walltme 3'
    only_rank_1 = 'test "$OMPI_COMM_WORLD_RANK" = 0 || set -- "$@" --walltme; exec "$@"'
    expected = [
        (jobs.start(3, "--set", "batch.batch_globl=3"), 78, "batch_globl"),
        (jobs.command(3, "train", "--walltme", "3"), 2, "walltme"),
        (jobs.command(3, "--help"), 0, "Examples:"),
        (jobs.run(2, "bash", "-c", slow_rank_0, "slow", *HPCTRAIN), 2, "walltme"),
        (jobs.run(2, "bash", "-c", only_rank_1, "alone", *HPCTRAIN), 2, "walltme"),
    ]
    for job, code, word in expected:
        assert job.wait() == code, job.text()
        assert job.text().count(word) == 1, job.text()
    assert "[rank 1 " in job.text(), "who complains alone is heard with its name"


def test_missing_and_damaged_data_exit_65_once(jobs):
    config = '[data]\nkind = "idx"\nfolder = "nowhere"\n[model]\nkind = "cnn"\n'
    job = jobs.start(2, config=config)
    assert job.wait() == 65
    assert job.text().count("the train images not found") == 1
    assert "nowhere" in job.text()


def test_launcher_of_another_mpi_is_refused(tmp_path):
    # What each of two processes sees when MPICH's mpiexec starts a Python whose MPI is Open MPI.
    variables = {"PMI_RANK": "0", "PMI_SIZE": "2", "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "-m", "hpctrain", "--out", str(tmp_path / "run")],
        capture_output=True, text=True, check=False, env=os.environ | variables,
    )  # fmt: skip
    assert done.returncode == 69, done.stderr
    assert "started 2 processes" in done.stderr
    assert not (tmp_path / "run").exists()


def test_output_of_a_batch_job_has_no_escape_codes(jobs):
    job = jobs.start(2, "--set", "train.epochs=1", LC_ALL="C")
    assert job.wait() == 0
    text = job.text()
    assert "\x1b" not in text
    assert "\r" not in text
    assert text.isascii()
