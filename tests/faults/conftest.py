"""Fixtures that launch entire jobs under mpirun, as a user would, for fault injection."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import job_clock
from tests.support.recorded import lines

ROOT = Path(__file__).resolve().parents[2]
HANGS_S = 300.0
"""Seconds after which a job counts as hung; on a busy machine a job takes over a minute to start.
"""
HPCTRAIN = (sys.executable, "-m", "hpctrain")
HPCTRAIN_ON_JOB_CLOCK = (sys.executable, "-m", "tests.support.job_clock")
BASE = """
[data]
kind = "synthetic"
outputs = 10
n_train = 1438
n_test = 359
[model]
kind = "misbehaving:calm"
[lr]
base = 0.05
[batch]
batch_global = 96
[record]
every_steps = 1
plain_every_s = 0.5
[train]
epochs = 2
"""


class Job:
    """One launched training job."""

    def __init__(self, ranks: int, command: list[str], cwd: Path, **environment: str) -> None:
        variables = os.environ | {
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests' / 'faults'}",
        }
        command = [str(ROOT / "tools" / "launch"), str(ranks), "--", *command]
        self.out = cwd / f"out-{time.monotonic_ns()}.txt"
        self.err = self.out.with_suffix(".err")
        clock = self.out.with_suffix(".clock")
        clock.touch()
        variables[job_clock.FILE_VAR] = str(clock)
        with open(self.out, "w") as out, open(self.err, "w") as err:
            self.process = subprocess.Popen(
                command, cwd=cwd, stdout=out, stderr=err, env=variables | environment,
                stdin=subprocess.DEVNULL, start_new_session=True,
            )  # fmt: skip

    def wait(self) -> int:
        """The launcher's exit code; fails the test if there is none after `HANGS_S`."""
        try:
            return self.process.wait(HANGS_S)
        except subprocess.TimeoutExpired:
            self.kill()
            pytest.fail(f"still running after {HANGS_S:g} s\n{self.text()}")

    def kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def text(self) -> str:
        """Return the job's entire output, stdout before stderr."""
        return self.out.read_text() + self.err.read_text()


class Jobs:
    """Starts jobs in a fresh folder with the calm base configuration."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.program = HPCTRAIN
        self.started: list[Job] = []
        (folder / "base.toml").write_text(BASE)

    def start(self, ranks: int, *arguments: str, config: str = "", **environment: str) -> Job:
        """`hpctrain train` with the base configuration and these arguments."""
        # Another file would be another experiment, so a job edits that of the ended ones.
        n_running = sum(job.process.poll() is None for job in self.started)
        path = self.folder / (f"config-{len(self.started)}.toml" if n_running else "job.toml")
        path.write_text(f'base = "base.toml"\nname = "job"\n{config}')
        return self.command(ranks, "train", str(path), *arguments, **environment)

    def command(self, ranks: int, *arguments: str, **environment: str) -> Job:
        """`hpctrain` with these arguments."""
        return self.run(ranks, *self.program, *arguments, **environment)

    def run(self, ranks: int, *command: str, **environment: str) -> Job:
        """Launch an arbitrary program on this many ranks."""
        job = Job(ranks, list(command), self.folder, **environment)
        self.started.append(job)
        return job


@pytest.fixture
def jobs(tmp_path: Path) -> Iterator[Jobs]:
    jobs = Jobs(tmp_path)
    yield jobs
    for job in jobs.started:
        job.kill()


def wait_for_steps(run: Path, count: int, job: Job, attempt: int = 1) -> None:
    """Wait until this attempt of the run, counted from 1, has logged `count` steps."""
    until = time.monotonic() + HANGS_S
    while time.monotonic() < until:
        if sum(line["attempt"] == attempt for line in lines(run)) >= count:
            return
        if job.process.poll() is not None:
            break
        time.sleep(0.05)
    pytest.fail(f"attempt {attempt} did not record {count} steps\n{job.text()}")


@pytest.fixture(autouse=True)
def long_exit_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the other ranks finish after one has exited with an error, on a slow machine too."""
    monkeypatch.setenv("HPCTRAIN_EXIT_TIMEOUT", "2m")


@pytest.fixture
def short_exit_timeout(long_exit_timeout: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """End the other ranks soon, for a test in which they wait for the exited one forever."""
    monkeypatch.setenv("HPCTRAIN_EXIT_TIMEOUT", "1")
