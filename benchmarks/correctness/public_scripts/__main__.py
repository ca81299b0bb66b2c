"""Checks that public training scripts with hpctrain resume exactly after a stop or node loss.

    python -m benchmarks.correctness.public_scripts --sources FOLDER [NAME ...]

FOLDER holds a clone of each repository in `scripts.toml`, by its name. Needs root, and `pip install
accelerate boto3 datasets hydra-core lightning peft pillow requests tensorboard transformers`. Each
script trains on two ranks over Gloo in these ways:

- undisturbed, with a seed;
- "stopped": by SIGUSR1, at two random steps;
- "node lost": under SLURM on virtual nodes, one of which is lost at a random step;
- "unseeded": stopped twice without the seed, which must not be refused.

The seeded runs must have the samples, parameters and saved tensors of the undisturbed run, bit for
bit. The results that only the undisturbed run has printed are listed.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.utils._pytree import tree_leaves

from hpctrain.config.toml_read import parse_toml
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_resume_warnings
from tests.cluster.cluster import Cluster
from tests.cluster.site import ROOT, Site
from tests.cluster.slurm import Slurm
from tests.cluster.slurm_requeue import at_once, requeued

HERE = Path(__file__).parent
MIN_DURATION_S = 20.0
"""Minimum duration of a training that is to lose a node."""
WAYS = ("stopped", "node lost", "unseeded")
_RESULT = re.compile(r"(?:loss|accuracy|epoch \d+)[\s:='\"│]+\d+\.\d+", re.IGNORECASE)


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

    def start(self, stop_at: int = 0) -> subprocess.Popen[bytes]:
        """Launch the script on two ranks on this machine, to stop after `stop_at` more updates."""
        environment = os.environ | self.environment | {"STOP_AT": str(stop_at)}
        run = ["hpctrain", "run", "--ddp", "--out=run", "--", *self.command]
        with (self.folder / "log").open("a") as log:
            return subprocess.Popen(
                [str(ROOT / "tools" / "launch"), "2", "--", *run],
                cwd=self.folder, env=environment, stdout=log, stderr=log,
            )  # fmt: skip

    def updates_by_launch(self, rank: int) -> list[list[str]]:
        """Return a rank's logged update hashes, as one list per launch."""
        return [file.read_text().splitlines() for file in sorted(self.updates.glob(f"*-{rank}"))]

    def saved_tensors(self) -> dict[str, list[torch.Tensor]]:
        """Return the tensors of each file that the script has saved, by a pattern of its name."""
        saved: dict[str, list[torch.Tensor]] = defaultdict(list)
        for file in sorted(self.folder.rglob("*")):
            name = file.relative_to(self.folder)
            if name.parts[0] in ("run", "cache") or (self.folder / name.parts[0]).is_symlink():
                continue
            key = re.sub(r"\d{10,}|(?<=version_)\d+", "*", str(name))  # they differ by launch
            if file.suffix == ".safetensors":
                saved[key] += load_file(file).values()
            elif file.suffix in (".pt", ".pth", ".ckpt"):
                content = torch.load(file, weights_only=False)
                saved[key] += filter(torch.is_tensor, tree_leaves(content))
        return saved

    def printed_results(self) -> set[str]:
        """Return the losses and accuracies that the launches on this machine have printed."""
        return set(_RESULT.findall((self.folder / "log").read_text(errors="replace")))

    def wait_for_update(self, update: int, runs: Callable[[], bool]) -> None:
        """Wait until the first launch has made the given number of updates."""
        while not self.updates_by_launch(0) or len(self.updates_by_launch(0)[0]) < update:
            if not runs():
                raise RuntimeError(f"ended before update {update}")
            time.sleep(0.3)


def stop_and_resume(training: ScriptRun, stops: Sequence[int]) -> None:
    """Stop each launch after its number of updates in `stops`, then resume to the end."""
    codes = [training.start(stop_at).wait() for stop_at in (*stops, 0)]
    if codes != [EXIT_STOPPED] * len(stops) + [0]:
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
        [expected] = baseline.updates_by_launch(rank)
        *stopped, last = other.updates_by_launch(rank)
        earlier = [update for launch in stopped for update in launch]
        begins = len(expected) - len(last)
        if expected != expected[:begins] + last or expected[: len(earlier)] != earlier:
            return f"DIFFERS on rank {rank}"
        if not 0 < begins <= len(earlier):
            return f"DID NOT GO ON: {len(earlier)} updates, then from {begins}"
    return " + ".join(str(len(launch)) for launch in (*stopped, last)) + " updates, equal"


def compare_files(baseline: ScriptRun, other: ScriptRun) -> str:
    """Compare the files of tensors that a script has saved in two runs, and return the verdict."""
    expected, found = baseline.saved_tensors(), other.saved_tensors()
    differing = set(expected) ^ set(found)
    for name in set(expected) & set(found):
        has_same_length = len(expected[name]) == len(found[name])
        if not has_same_length or not all(map(torch.equal, expected[name], found[name])):
            differing.add(name)
    if differing:
        return f"FILES DIFFER: {', '.join(sorted(differing))}"
    return f"{len(expected)} files, equal"


def compare_printed_results(baseline: ScriptRun, other: ScriptRun) -> str:
    """Say which of an uninterrupted run's results another run has not printed."""
    expected = baseline.printed_results()
    if missing := expected - other.printed_results():
        return f"NOT PRINTED: {sorted(missing)} of {len(expected)}"
    return f"{len(expected)} printed results, equal"


def check_script(
    script: Script, sources: Path, folder: Path, ways: Sequence[str], slurm: Slurm | None
) -> None:
    """Run a script uninterrupted and in each of `ways`, and print the comparisons."""
    rng = random.Random(script.command[0])
    baseline = ScriptRun(script, sources, folder / "whole", 0.0)
    if code := baseline.start().wait():
        raise RuntimeError(f"ended with {code}")
    count = len(baseline.updates_by_launch(0)[0])
    print(f"{folder.name}: {len(script.lines)} lines, {count} updates", flush=True)
    stops = [rng.randint(max(count // 6, 1), count // 3) for _ in range(2)]
    for way in ways:
        pause_s = MIN_DURATION_S / count if way == "node lost" else 0.0
        training = ScriptRun(script, sources, folder / way.split()[0], pause_s)
        if way == "unseeded":
            training.environment["UNSEEDED"] = "1"
            stop_and_resume(training, stops)
            verdicts = ["complete"]
        elif way == "stopped":
            stop_and_resume(training, stops)
            comparisons = (compare_updates, compare_files, compare_printed_results)
            verdicts = [compare(baseline, training) for compare in comparisons]
        else:
            assert slurm is not None
            lose_node(training, sum(stops), slurm)
            verdicts = [compare_updates(baseline, training), compare_files(baseline, training)]
        print(f"  {way}: {'; '.join(verdicts)}", flush=True)
        for _, text in read_resume_warnings(training.folder / "run"):
            print(f"    warning: {text}", flush=True)


def main() -> None:
    """Check the scripts named on the command line, or all of them."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sources", type=Path, required=True, help="folder with the clones")
    parser.add_argument("--way", action="append", choices=WAYS, help="default: all")
    parser.add_argument("names", nargs="*", metavar="NAME")
    args = parser.parse_args()
    from benchmarks.correctness.public_scripts import materials  # which needs packages

    ways = args.way or WAYS
    table = parse_toml((HERE / "scripts.toml").read_text(), "scripts.toml")
    with tempfile.TemporaryDirectory(prefix="public.") as work:
        materials.write_materials(Path(work, "materials"))
        with ExitStack() as stack:
            slurm = None
            if "node lost" in ways:
                cluster = stack.enter_context(Cluster.up(3, shared=[Path(work)]))
                slurm = stack.enter_context(Slurm(cluster))
            for name in args.names or table:
                folder = Path(work, name)
                try:
                    check_script(Script(**table[name]), args.sources, folder, ways, slurm)
                except RuntimeError as error:
                    logs = sorted(folder.rglob("*log"), key=lambda log: log.stat().st_mtime)
                    tail = logs[-1].read_text(errors="replace")[-2000:] if logs else ""
                    print(f"  FAILED: {error}\n{tail}", flush=True)


if __name__ == "__main__":
    main()
