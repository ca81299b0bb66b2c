"""Scripts of public repositories with hpctrain's lines: stopped and continued, and without a node.

    python -m benchmarks.correctness.public_scripts --sources FOLDER [NAME ...]

FOLDER holds a clone of each repository in `scripts.toml`, by its name. Needs root, and `pip install
accelerate boto3 datasets hydra-core lightning peft pillow requests tensorboard transformers`. Each
script trains on two ranks over Gloo: undisturbed; stopped by SIGUSR1 at a random step; and under
SLURM on virtual nodes, one of which is lost at a random step. All updates must have the samples and
leave the parameters of the undisturbed run, bit for bit.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from hpctrain.config.toml_read import parse
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_warnings
from tests.cluster.cluster import Cluster
from tests.cluster.site import ROOT, Site
from tests.cluster.slurm import Slurm
from tests.cluster.test_slurm import at_once, requeued

HERE = Path(__file__).parent
LASTS_S = 20.0
"""Of a training that something is to happen to, at least."""


@dataclass(frozen=True)
class Script:
    """An entry of `scripts.toml`."""

    source: str
    command: list[str]
    lines: dict[str, str]
    here: dict[str, str] = field(default_factory=dict)
    file: str = ""
    environment: dict[str, str] = field(default_factory=dict)

    def write(self, sources: Path, folder: Path) -> list[str]:
        """Put its folder, with our lines, into a new one; the command there."""
        (repository, commit), path = self.source.split(), Path(self.command[0])
        tree = f"{commit}:{'' if path.parent == Path() else path.parent}"
        git = ["git", "-C", str(sources / repository.split("/")[1]), "archive", tree]
        folder.mkdir(parents=True)
        archive = subprocess.run(git, check=True, capture_output=True).stdout
        subprocess.run(["tar", "-x", "-C", str(folder)], input=archive, check=True)
        file = folder / (self.file or path.name)
        text = file.read_text().splitlines()
        for where, line in (self.here | self.lines).items():
            old = text[int(where) - 1]
            new = old[: len(old) - len(old.lstrip())] + line
            text[int(where) - 1] = f"{old}\n{new}" if where.startswith("+") else new
        file.write_text("\n".join(text))
        return [path.name, *self.command[1:]]


class Training:
    """A script in a folder of its own."""

    def __init__(self, script: Script, sources: Path, folder: Path, pause_s: float) -> None:
        self.folder, self.command = folder, script.write(sources, folder)
        for one in (folder.parents[1] / "materials").iterdir():
            if not (folder / one.name).exists():
                (folder / one.name).symlink_to(one)
        self.updates = folder / "updates"
        self.updates.mkdir()
        self.environment = {
            "PYTHONPATH": f"{HERE}:{ROOT}",
            "UPDATES": str(self.updates),
            "PAUSE_S": str(pause_s),
            "OMP_NUM_THREADS": "1",
            "ACCELERATE_USE_CPU": "true",
            "HF_HOME": str(folder / "cache"),
            **script.environment,
        }

    def start(self) -> subprocess.Popen[bytes]:
        """On this machine."""
        run = ["hpctrain", "run", "--ddp", "--out=run", "--", *self.command]
        with (self.folder / "log").open("a") as log:
            return subprocess.Popen(
                [str(ROOT / "tools" / "launch"), "2", "--", *run],
                cwd=self.folder, env=os.environ | self.environment, stdout=log, stderr=log,
            )  # fmt: skip

    def starts(self, rank: int) -> list[list[str]]:
        """What the updates of each start have left."""
        return [file.read_text().splitlines() for file in sorted(self.updates.glob(f"*-{rank}"))]

    def reach(self, update: int, runs: Callable[[], bool]) -> None:
        """Wait until so many are made."""
        while not self.starts(0) or len(self.starts(0)[0]) < update:
            if not runs():
                raise RuntimeError(f"ended before update {update}")
            time.sleep(0.3)


def stop(training: Training, at: int) -> None:
    """Ask it to, and continue it."""
    job = training.start()
    training.reach(at, lambda: job.poll() is None)
    job.send_signal(signal.SIGUSR1)
    codes = job.wait(), training.start().wait()
    if codes != (EXIT_STOPPED, 0):
        raise RuntimeError(f"ended with {codes}")


def lose_node(training: Training, at: int, slurm: Slurm) -> None:
    """Submit it, and take the power from one of its nodes; the job is requeued."""
    site = Site(training.folder, slurm)
    site.environment = training.environment
    job = site.submit("--nodes=2", "--time=30m", "--out=run", "--ddp", "--", *training.command)
    training.reach(at, lambda: slurm.job(job)["JobState"] in ("PENDING", "RUNNING"))
    slurm.cluster.kill_node("node2")
    try:
        requeued(slurm, job)
    finally:
        slurm.cluster.start_node("node2")
        slurm.start_slurmd("node2")
    at_once(slurm, job)
    if (state := slurm.wait(job, timeout_s=900)["JobState"]) != "COMPLETED":
        raise RuntimeError(f"ended as {state}")


def compared(whole: Training, other: Training) -> str:
    """How the updates of two starts compare with those of one."""
    for rank in (1, 0):
        [expected], (first, last) = whole.starts(rank), other.starts(rank)
        begins = len(expected) - len(last)
        if expected != expected[:begins] + last or expected[: len(first)] != first:
            return f"DIFFERS on rank {rank}"
        if not 0 < begins <= len(first):
            return f"DID NOT GO ON: {len(first)} updates, then from {begins}"
    return f"{len(first)} + {len(last)} updates, equal"


def measure(script: Script, sources: Path, folder: Path, slurm: Slurm) -> None:
    """Print how it fared."""
    chance = random.Random(script.command[0])
    whole = Training(script, sources, folder / "whole", 0.0)
    if code := whole.start().wait():
        raise RuntimeError(f"ended with {code}")
    count = len(whole.starts(0)[0])
    print(f"{folder.name}: {len(script.lines)} lines, {count} updates", flush=True)
    for name in ("stopped", "node lost"):
        training = Training(script, sources, folder / name.split()[0], LASTS_S / count)
        at = chance.randint(count // 4, count * 3 // 4)
        if name == "stopped":
            stop(training, at)
        else:
            lose_node(training, at, slurm)
        print(f"  {name}: {compared(whole, training)}", flush=True)
        for _, text in read_warnings(training.folder / "run"):
            print(f"    warning: {text}", flush=True)


def main() -> None:
    """Measure the scripts that are named, or all."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sources", type=Path, required=True, help="folder with the clones")
    parser.add_argument("names", nargs="*", metavar="NAME")
    args = parser.parse_args()
    from benchmarks.correctness.public_scripts import materials  # which needs packages

    table = parse((HERE / "scripts.toml").read_text(), "scripts.toml")
    with tempfile.TemporaryDirectory(prefix="public.") as work:
        materials.write(Path(work, "materials"))
        with Cluster.up(3, shared=[Path(work)]) as cluster, Slurm(cluster) as slurm:
            for name in args.names or table:
                folder = Path(work, name)
                try:
                    measure(Script(**table[name]), args.sources, folder, slurm)
                except RuntimeError as error:
                    logs = sorted(folder.rglob("*log"), key=lambda one: one.stat().st_mtime)
                    said = logs[-1].read_text(errors="replace")[-2000:] if logs else ""
                    print(f"  FAILED: {error}\n{said}", flush=True)


if __name__ == "__main__":
    main()
