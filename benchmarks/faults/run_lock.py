"""Check that only one of two jobs on a run directory trains, and that a successor resumes.

    python -m benchmarks.faults.run_lock pairs [--nodes 1] [--count 20] [--beside 5] [--out
        FILE.json]
    python -m benchmarks.faults.run_lock kills [--count 20] [--beside 5] [--late 5] [--out
        FILE.json]

`pairs` starts two jobs within 0 to 5 s on one folder, on this machine or, with `--nodes 2`, on two
virtual nodes (root), whose processes do not see each other. `kills` ends a job on one virtual node
by SIGKILL and starts its successor at once on the other. Every job trains for at least 15 s, of
which it computes little; `--beside` pairs run at a time, on folders of their own. With `--late`
virtual nodes see each other's files only so many seconds later (tests/cluster/late_files.py).
Results are added to those in FILE.json.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from benchmarks.faults.harness.results_file import load_results, save_results
from hpctrain.data.spec import Spec
from hpctrain.errors import EXIT_COMPLETE, EXIT_USAGE
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.runs.status import read_status
from tests.cluster.cluster import Cluster

ROOT = Path(__file__).resolve().parents[2]
STEP_S, STEPS = 0.05, 320
LATEST_START_S = 5.0
LIMIT_S = 240.0
CONFIG = f"""
data = {{kind = "synthetic", outputs = 10, n_train = 1024, n_test = 64}}
model = {{kind = "benchmarks.faults.run_lock:sleeping"}}
lr = {{base = 0.05}}
batch = {{batch_global = 16}}
train = {{steps = {STEPS}, threads = 1, device = "cpu"}}
evaluate = {{every_epochs = 0}}
checkpoint = {{every_steps = 40}}
record = {{every_steps = 1, progress = "none"}}
"""

Variables = Mapping[str, str]
Process = subprocess.Popen[str]
CommandStarter = Callable[[int, list[str], Variables, Path], Process]
"""Starts a command on a node, numbered from 0, with more variables and a file for its output."""


class SlowLinearModel(nn.Module):
    """A small linear model that sleeps in each training step."""

    def __init__(self, spec: Spec) -> None:
        super().__init__()
        self.layer = nn.Linear(math.prod(spec.input_shape), spec.n_outputs)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            time.sleep(STEP_S)
        outputs: Tensor = self.layer(inputs.flatten(1))
        return outputs


def sleeping(spec: Spec) -> nn.Module:
    """Build the slow model that the benchmark's configuration names."""
    return SlowLinearModel(spec)


class TrialFolder:
    """A directory with one run, on which a trial starts its jobs.

    Args:
        folder: Holds the run, the configuration and the jobs' logs.
        start: Starts a command on a node.
    """

    def __init__(self, folder: Path, start: CommandStarter) -> None:
        self.run = folder / "run"
        self._folder = folder
        self._start = start
        folder.mkdir()
        (folder / "job.toml").write_text(CONFIG)

    def start_job(self, node: int, name: str, **variables: str) -> subprocess.Popen[str]:
        """Start a job that begins or resumes the training."""
        argv = [sys.executable, "-m", "hpctrain", "train", str(self._folder / "job.toml")]
        argv += ["--out", str(self.run), "--resume", "auto"]
        environment = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), **variables}
        return self._start(node, argv, environment, self._folder / f"{name}.txt")

    def log_tail(self, name: str) -> str:
        """Return the end of a job's log."""
        return (self._folder / f"{name}.txt").read_text()[-1000:]

    def logged_steps(self) -> list[tuple[int, int]]:
        """Return (attempt, step) for every step in the metrics file."""
        with contextlib.suppress(FileNotFoundError):
            lines = read_jsonl(self.run / "metrics.jsonl")
            return [(line["attempt"], line["step"]) for line in lines if line["kind"] == "step"]
        return []

    def is_complete_and_intact(self) -> bool:
        """Return True if the run is complete and has logged every step exactly once."""
        status = read_status(self.run)
        in_order = [step for _, step in self.logged_steps()] == list(range(1, STEPS + 1))
        return status is not None and status.state == "complete" and in_order


def run_concurrent_jobs(place: TrialFolder, nodes: int, delay_s: float) -> dict[str, Any]:
    """Start two jobs on one directory, `delay_s` apart; exactly one of them may train."""
    first = place.start_job(0, "first")
    time.sleep(delay_s)
    second = place.start_job(nodes - 1, "second")
    codes = [first.wait(LIMIT_S), second.wait(LIMIT_S)]
    attempts = len({attempt for attempt, _ in place.logged_steps()})
    one_trained = sorted(codes) == [EXIT_COMPLETE, EXIT_USAGE] and attempts == 1
    good = one_trained and place.is_complete_and_intact()
    logs = {} if good else {name: place.log_tail(name) for name in ("first", "second")}
    return {"delay_s": delay_s, "codes": codes, "attempts": attempts, "good": good, **logs}


def kill_and_resume(place: TrialFolder, after_s: float) -> dict[str, Any]:
    """Kill a job `after_s` after its first step, and resume it on the other node."""
    first = place.start_job(0, "first", SLURM_JOB_ID="1")
    deadline = time.monotonic() + LIMIT_S
    while not place.logged_steps() and first.poll() is None and time.monotonic() < deadline:
        time.sleep(0.1)
    time.sleep(after_s)
    first.kill()
    first.wait()
    killed_at = len(place.logged_steps())
    began_s = time.monotonic()
    second = place.start_job(1, "second", SLURM_JOB_ID="2", HPCTRAIN_SUCCEEDS="1")
    while not any(attempt == 2 for attempt, _ in place.logged_steps()) and second.poll() is None:
        time.sleep(0.1)
    resume_s = time.monotonic() - began_s
    code = second.wait(LIMIT_S)
    good = code == EXIT_COMPLETE and place.is_complete_and_intact()
    logs = {} if good else {"second": place.log_tail("second")}
    return {"killed_at": killed_at, "goes_on_s": resume_s, "code": code, "good": good, **logs}


def start_locally(node: int, argv: list[str], environment: Variables, output: Path) -> Process:
    """Start a command on this machine."""
    env = os.environ | environment
    with output.open("w") as log:
        return subprocess.Popen(argv, cwd=ROOT, env=env, stdout=log, stderr=log, text=True)


def cluster_starter(cluster: Cluster) -> CommandStarter:
    """Return a function that starts commands on the nodes of a virtual cluster."""

    def start(node: int, argv: list[str], environment: Variables, output: Path) -> Process:
        command = ["env", *(f"{name}={value}" for name, value in environment.items()), *argv]
        with output.open("w") as log:
            return cluster.start(command, node=cluster.plan.names[node], stdout=log, stderr=log)

    return start


def main() -> None:
    """Run the trials and add them to the results file."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("what", choices=["pairs", "kills"])
    parser.add_argument("--nodes", type=int, default=1, choices=[1, 2], help="of pairs")
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--beside", type=int, default=5, help="how many run at a time")
    parser.add_argument("--late", type=float, default=0.0, help="seconds, on two nodes")
    parser.add_argument("--out", type=Path, help="JSON file that the trials are added to")
    args = parser.parse_args()
    nodes = 2 if args.what == "kills" else args.nodes
    if args.late and nodes == 1:
        parser.error("--late: one node sees its own files at once; add --nodes 2")
    name = "kills" if args.what == "kills" else f"pairs on {nodes} node(s)"
    name += f", files {args.late:g} s late" if args.late else ""
    record = load_results(args.out)
    trials = record.setdefault(name, [])
    rng = random.Random(len(trials))
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        start: CommandStarter = start_locally
        if nodes > 1:
            up = Cluster.up(nodes, "none", shared=[folder], measure=False)
            start = cluster_starter(stack.enter_context(up))
            if args.late:
                from tests.cluster import late_files  # needs libfuse

                stack.enter_context(late_files.mounted(up, folder, args.late, flush_s=0.1))

        def trial(number: int) -> dict[str, Any]:
            place = TrialFolder(folder / str(number), start)
            if args.what == "kills":
                return kill_and_resume(place, rng.uniform(0.0, 10.0))
            delay_s = LATEST_START_S * number / max(args.count - 1, 1)
            return run_concurrent_jobs(place, nodes, delay_s)

        with ThreadPoolExecutor(args.beside) as pool:
            for result in pool.map(trial, range(args.count)):
                trials.append(result)
                print(json.dumps(result), flush=True)
    good = sum(t["good"] for t in trials)
    print(f"{name}: {good} of {len(trials)} as they should be")
    save_results(args.out, record)


if __name__ == "__main__":
    main()
