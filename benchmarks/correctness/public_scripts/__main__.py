"""Checks that public training scripts with hpctrain resume exactly after a stop or node loss.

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

from hpctrain.config.toml_read import parse_toml
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_resume_warnings
from tests.cluster.cluster import Cluster
from tests.cluster.site import ROOT, Site
from tests.cluster.slurm import Slurm
from tests.cluster.slurm_requeue import at_once, requeued

HERE = Path(__file__).parent
MIN_DURATION_S = 20.0
"""Minimum duration of a training that is to be interrupted."""


@dataclass(frozen=True)
class Script:
    """A public script, with the lines that add hpctrain to it; an entry of `scripts.toml`."""

    source: str
    command: list[str]
    lines: dict[str, str]
    here: dict[str, str] = field(default_factory=dict)
    file: str = ""
    environment: dict[str, str] = field(default_factory=dict)

    def write(self, sources: Path, folder: Path) -> list[str]:
        """Extract and patch the script's folder, and return the command that runs it there."""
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


class ScriptRun:
    """One run of a public script in its own folder, with a log of its optimizer updates."""

    def __init__(self, script: Script, sources: Path, folder: Path, pause_s: float) -> None:
        self.folder, self.command = folder, script.write(sources, folder)
        for entry in (folder.parents[1] / "materials").iterdir():
            if not (folder / entry.name).exists():
                (folder / entry.name).symlink_to(entry)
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
        """Launch the script on two ranks on this machine."""
        run = ["hpctrain", "run", "--ddp", "--out=run", "--", *self.command]
        with (self.folder / "log").open("a") as log:
            return subprocess.Popen(
                [str(ROOT / "tools" / "launch"), "2", "--", *run],
                cwd=self.folder, env=os.environ | self.environment, stdout=log, stderr=log,
            )  # fmt: skip

    def updates_by_launch(self, rank: int) -> list[list[str]]:
        """Return a rank's logged update hashes, as one list per launch."""
        return [file.read_text().splitlines() for file in sorted(self.updates.glob(f"*-{rank}"))]

    def wait_for_update(self, update: int, runs: Callable[[], bool]) -> None:
        """Wait until the first launch has made the given number of updates."""
        while not self.updates_by_launch(0) or len(self.updates_by_launch(0)[0]) < update:
            if not runs():
                raise RuntimeError(f"ended before update {update}")
            time.sleep(0.3)


def stop_and_resume(training: ScriptRun, at: int) -> None:
    """Send SIGUSR1 to the training at update `at`, then resume it to the end."""
    job = training.start()
    training.wait_for_update(at, lambda: job.poll() is None)
    job.send_signal(signal.SIGUSR1)
    codes = job.wait(), training.start().wait()
    if codes != (EXIT_STOPPED, 0):
        raise RuntimeError(f"ended with {codes}")


def lose_node(training: ScriptRun, at: int, slurm: Slurm) -> None:
    """Submit the training to SLURM, kill a node at update `at`, and wait for the requeued job."""
    site = Site(training.folder, slurm)
    site.environment = training.environment
    job = site.submit("--nodes=2", "--time=30m", "--out=run", "--ddp", "--", *training.command)
    training.wait_for_update(at, lambda: slurm.job(job)["JobState"] in ("PENDING", "RUNNING"))
    slurm.cluster.kill_node("node2")
    try:
        requeued(slurm, job)
    finally:
        slurm.cluster.start_node("node2")
        slurm.start_slurmd("node2")
    at_once(slurm, job)
    if (state := slurm.wait(job, timeout_s=900)["JobState"]) != "COMPLETED":
        raise RuntimeError(f"ended as {state}")


def compare_updates(baseline: ScriptRun, other: ScriptRun, ranks: int = 2) -> str:
    """Compare a resumed run's updates with an uninterrupted run's, and return the verdict."""
    for rank in reversed(range(ranks)):
        [expected], (first, last) = baseline.updates_by_launch(rank), other.updates_by_launch(rank)
        begins = len(expected) - len(last)
        if expected != expected[:begins] + last or expected[: len(first)] != first:
            return f"DIFFERS on rank {rank}"
        if not 0 < begins <= len(first):
            return f"DID NOT GO ON: {len(first)} updates, then from {begins}"
    return f"{len(first)} + {len(last)} updates, equal"


def check_script(script: Script, sources: Path, folder: Path, slurm: Slurm) -> None:
    """Run a script uninterrupted, with a stop and with a lost node, and print the comparisons."""
    rng = random.Random(script.command[0])
    baseline = ScriptRun(script, sources, folder / "whole", 0.0)
    if code := baseline.start().wait():
        raise RuntimeError(f"ended with {code}")
    count = len(baseline.updates_by_launch(0)[0])
    print(f"{folder.name}: {len(script.lines)} lines, {count} updates", flush=True)
    for name in ("stopped", "node lost"):
        training = ScriptRun(script, sources, folder / name.split()[0], MIN_DURATION_S / count)
        at = rng.randint(count // 4, count * 3 // 4)
        if name == "stopped":
            stop_and_resume(training, at)
        else:
            lose_node(training, at, slurm)
        print(f"  {name}: {compare_updates(baseline, training)}", flush=True)
        for _, text in read_resume_warnings(training.folder / "run"):
            print(f"    warning: {text}", flush=True)


def main() -> None:
    """Check the scripts named on the command line, or all of them."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sources", type=Path, required=True, help="folder with the clones")
    parser.add_argument("names", nargs="*", metavar="NAME")
    args = parser.parse_args()
    from benchmarks.correctness.public_scripts import materials  # which needs packages

    table = parse_toml((HERE / "scripts.toml").read_text(), "scripts.toml")
    with tempfile.TemporaryDirectory(prefix="public.") as work:
        materials.write_materials(Path(work, "materials"))
        with Cluster.up(3, shared=[Path(work)]) as cluster, Slurm(cluster) as slurm:
            for name in args.names or table:
                folder = Path(work, name)
                try:
                    check_script(Script(**table[name]), args.sources, folder, slurm)
                except RuntimeError as error:
                    logs = sorted(folder.rglob("*log"), key=lambda log: log.stat().st_mtime)
                    tail = logs[-1].read_text(errors="replace")[-2000:] if logs else ""
                    print(f"  FAILED: {error}\n{tail}", flush=True)


if __name__ == "__main__":
    main()
