"""Helpers that act as a user on the virtual cluster: write a configuration and submit it."""

from __future__ import annotations

import hashlib
import json
import re
import time
from pathlib import Path
from typing import Any

from tests.cluster.slurm import HANGS_S, Slurm
from tests.support.recorded import losses

ROOT = Path(__file__).resolve().parents[2]
CONFIG = """
name = "job"
[data]
kind = "digits"
[model]
kind = "misbehaving:calm"
args = {{ sleep_s = {sleep_s}, at = {limit_at}, time_limit_s = 3600 }}
[lr]
base = 0.05
[batch]
batch_global = 96
[record]
every_steps = 1
plain_every_s = 0.5
[checkpoint]
every_steps = 20
[evaluate]
every_epochs = 0
[train]
steps = {steps}
"""


class Site:
    """A user's folder on the cluster's shared file system."""

    def __init__(self, folder: Path, slurm: Slurm | None) -> None:
        self.folder = folder
        self.slurm = slurm
        self.environment = {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests' / 'faults'}"}
        self.prefix: list[str] = []
        """Words before `hpctrain submit`."""

    def config(self, steps: int, sleep_s: float = 0.0, limit_at: int = 0) -> str:
        """Write the configuration of a run on the digits, and return its file name.

        Args:
            steps: The length of the run.
            sleep_s: The shortest duration of a step.
            limit_at: The step of each attempt at which an hour has almost passed; 0 for none.
        """
        path = self.folder / f"steps-{steps}-{sleep_s}-{limit_at}.toml"
        path.write_text(CONFIG.format(steps=steps, sleep_s=sleep_s, limit_at=limit_at))
        return path.name

    def submit(self, config: str, *options: str, scheduler: str = "slurm") -> str:
        """`hpctrain submit`; the job's id."""
        assert self.slurm
        argv = self.submit_argv(config, *options, scheduler=scheduler)
        return job_id(self.slurm.call(*argv, cwd=self.folder))

    def submit_argv(self, config: str, *options: str, scheduler: str) -> list[str]:
        """Return the command line of `hpctrain submit`, with this user's variables."""
        variables = [f"--env={name}={value}" for name, value in self.environment.items()]
        command = [*self.prefix, "hpctrain", "submit", config]
        return [*command, "--scheduler", scheduler, *variables, *options]

    def log(self, run: str, job: str) -> str:
        return (self.folder / f"{run}.job" / f"slurm-{job}.log").read_text()


def job_id(output: str) -> str:
    """Return the job's id from the output of `hpctrain submit`."""
    match = re.search(r"^job +(\S+)", output, re.MULTILINE)
    assert match, output
    return match[1]


def last_step(run: Path) -> int:
    return max(losses(run), default=0)


def status(run: Path) -> dict[str, Any]:
    return json.loads((run / "status.json").read_text())


def final_tensors(run: Path) -> dict[str, str]:
    """Return a digest of each tensor file in the last checkpoint."""
    files = max(run.glob("checkpoints/step-*")).glob("*.safetensors")
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def reach(slurm: Slurm, job: str, run: Path, step: int, limit_s: float = HANGS_S) -> None:
    """Wait until a run has recorded a step."""
    until = time.monotonic() + limit_s
    while last_step(run) < step:
        assert time.monotonic() < until, f"step {step} was not reached: {slurm.job(job)}"
        time.sleep(0.1)
