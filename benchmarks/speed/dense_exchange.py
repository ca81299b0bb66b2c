"""Compares hpctrain's dense exchange with a plain `hvd.DistributedOptimizer` script.

Two jobs with the same ranks, CNN, data and batch size alternate in blocks of steps; while one
computes, the other is frozen. The order within each pair of blocks alternates too. It reports the
paired ratio of step times with its 95 % interval, and the time from `mpirun` to the end of the
first step.

    python -m benchmarks.speed.dense_exchange --data DIR [--ranks 2] [--blocks 24] [--steps 50]
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, python_module, train_command, write_results

CNN = {"channels": [32, 64], "hidden": 128}
T_95 = {9: 2.262, 14: 2.145, 19: 2.093, 23: 2.069, 29: 2.045, 39: 2.023}


class GatedJob:
    """A launched training job whose ranks pause after each block until they are released."""

    def __init__(self, name: str, command: list[str], folder: Path, ranks: int) -> None:
        self.name, self._ranks, self._folder = name, ranks, folder
        for rank in range(ranks):
            for end in ("in", "out"):
                os.mkfifo(folder / f"{name}.{rank}.{end}")
        self.started = time.time()
        self._log = open(folder / f"{name}.log", "w")  # noqa: SIM115 - closed by finish
        self._process = subprocess.Popen(
            command, stdout=self._log, stderr=subprocess.STDOUT, start_new_session=True
        )
        self._reports: list[dict[str, float]] = []

    def wait_for_reports(self) -> list[dict[str, float]]:
        """Wait until every rank has paused, and return their timing reports."""
        reports = []
        for rank in range(self._ranks):
            with open(self._folder / f"{self.name}.{rank}.out") as pipe:
                line = pipe.readline()
            if not line:
                raise RuntimeError((self._folder / f"{self.name}.log").read_text()[-4000:])
            reports.append(json.loads(line))
        self._reports = reports
        return reports

    def release(self, command: str = "go") -> None:
        """Send every paused rank a command: "go" runs the next block, "end" exits."""
        for rank in range(self._ranks):
            with open(self._folder / f"{self.name}.{rank}.in", "w") as pipe:
                pipe.write(command + "\n")

    def freeze(self) -> None:
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def terminate(self) -> None:
        """Tell the paused ranks to exit, and kill the job if they do not."""
        self.thaw()
        self.release("end")
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self._log.close()

    def _signal(self, number: int) -> None:
        for report in self._reports:
            os.kill(int(report["pid"]), number)


def time_block(job: GatedJob) -> float:
    """Run one block of a job, and return the slowest rank's seconds."""
    job.thaw()
    job.release()
    seconds = max(report["block_s"] for report in job.wait_for_reports())
    job.freeze()
    return seconds


def start_job(name: str, args: argparse.Namespace, folder: Path) -> GatedJob:
    """Launch the hpctrain or the plain Horovod job, without waiting for it."""
    if name == "plain":
        program = python_module(
            "benchmarks.speed.plain_horovod", "--folder", folder, "--data", args.data,
            "--block", args.steps, "--batch", args.batch,
            "--channels", *CNN["channels"], "--hidden", CNN["hidden"],
        )  # fmt: skip
    else:
        model = {"folder": str(folder), "job": "hpctrain", "block": args.steps} | CNN
        settings = [
            f"data.root={json.dumps(args.data)}",
            "model.kind=benchmarks.speed.step_timer:gated_cnn",
            "model.args={" + ", ".join(f"{k} = {json.dumps(v)}" for k, v in model.items()) + "}",
            f"batch.batch_global={args.batch}",
            "train.epochs=1000",
            "lr.base=0.05",
            "optimiser.nesterov=false",
            "optimiser.weight_decay=0",
            "evaluate.every_epochs=0",
            *args.set,
        ]
        program = train_command("configs/fashion-cnn.toml", folder / "run", settings)
    command = ["tools/launch", str(args.ranks), "--", *program]
    return GatedJob(name, command, folder, args.ranks)


def time_first_step(name: str, args: argparse.Namespace) -> float:
    """Return the seconds from launch to the end of the first step, with no other job running."""
    with tempfile.TemporaryDirectory() as folder:
        single_step = argparse.Namespace(**{**vars(args), "steps": 1})
        job = start_job(name, single_step, Path(folder))
        job.wait_for_reports()
        job.release()
        ended = max(report["at"] for report in job.wait_for_reports())
        job.terminate()
        return ended - job.started


def ratio_interval(ratios: list[float]) -> tuple[float, float, float]:
    """Return the geometric mean of paired ratios and its 95 % bounds (Student's t on logs)."""
    logs = [math.log(ratio) for ratio in ratios]
    mean = statistics.fmean(logs)
    near = min(T_95, key=lambda freedom: abs(freedom - (len(logs) - 1)))
    half = T_95[near] * statistics.stdev(logs) / math.sqrt(len(logs))
    return math.exp(mean), math.exp(mean - half), math.exp(mean + half)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--data", required=True, help="folder that holds fashion-mnist/")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--batch", type=int, default=128)
    parser.add_argument("--blocks", type=int, default=24)
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--set", action="append", default=[])
    args = parser.parse_args()
    names = ["hpctrain", "plain"]
    starts: dict[str, list[float]] = {name: [] for name in names}
    for _ in range(args.starts):
        for name in names:
            starts[name].append(time_first_step(name, args))
    steps: dict[str, list[float]] = {name: [] for name in names}
    with tempfile.TemporaryDirectory() as folder:
        jobs = {}
        for name in names:
            jobs[name] = start_job(name, args, Path(folder))
            jobs[name].wait_for_reports()
            time_block(jobs[name])  # warm-up block, not counted
        for block in range(args.blocks):
            for name in names if block % 2 == 0 else names[::-1]:
                steps[name].append(time_block(jobs[name]) / args.steps)
        for job in jobs.values():
            job.terminate()
    ratios = [a / b for a, b in zip(steps["hpctrain"], steps["plain"], strict=True)]
    mean, low, high = ratio_interval(ratios)
    start_ratio = statistics.median(starts["hpctrain"]) / statistics.median(starts["plain"])
    record = {
        "what": "hpctrain dense exchange through Horovod against hvd.DistributedOptimizer",
        "machine": describe_machine(),
        "settings": {
            "ranks": args.ranks,
            "batch_global": args.batch,
            "model": CNN,
            "blocks": args.blocks,
            "steps_per_block": args.steps,
            "set": args.set,
        },
        "step_ms_median": {n: 1e3 * statistics.median(steps[n]) for n in names},
        "step_ms": {n: [round(1e3 * s, 3) for s in steps[n]] for n in names},
        "step_ratio": {"geometric_mean": mean, "low_95": low, "high_95": high},
        "first_step_s": starts,
        "first_step_ratio_of_medians": start_ratio,
    }
    write_results(args.out, record, indent=2)
    print(json.dumps(record, indent=2))


if __name__ == "__main__":
    main()
