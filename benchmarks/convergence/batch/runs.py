"""The definition of a benchmark run, and the JSON Lines log of finished runs."""

from __future__ import annotations

import json
import math
import statistics
import sys
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.convergence.batch.target import smoothed_loss
from benchmarks.convergence.batch.tasks import (
    FIXED_START,
    TASKS,
    TUNING_SEED,
    Method,
    Task,
    Tree,
    methods_for,
)
from benchmarks.convergence.batch.train import train
from hpctrain.batch import StepTimes

Line = dict[str, Any]

BEYOND = 3.0
"""Multiple of the sample budget after which a run that has not reached the target is stopped."""
START_BEYOND = 1.5
"""Multiple of the sample budget for runs at the initial batch size, which define the target."""


@dataclass(frozen=True)
class Case:
    """One training run of the benchmark. The field names are keys of the log."""

    what: str
    """The stage. lr: the learning rate grid; start: the initial batch size; run: another method;
    final: runs of equal length with a decaying learning rate.
    """
    task: str
    method: str
    seed: int
    lr: float

    @property
    def of_task(self) -> Task:
        return TASKS[self.task]

    @property
    def of_method(self) -> Method:
        return methods_for(self.of_task)[self.method]

    def build_config(self) -> Tree:
        """Return this run's hpctrain configuration as a nested dict."""
        task, method = self.of_task, self.of_method
        final = self.what == "final"
        epochs: float = task.epochs
        if self.what in ("start", "run"):
            epochs *= START_BEYOND if self.what == "start" else BEYOND
        tables = task.tables | (task.final if final else {})
        return tables | {
            "seed": self.seed,
            "lr": {"base": self.lr, "schedule": "cosine" if final else "constant"} | method.lr,
            "batch": method.batch,
            "train": {"epochs": epochs, "threads": 1},
            "evaluate": {"every_epochs": 0.0 if final else task.every_epochs, "batch": 1000},
            "record": {"every_steps": 100_000, "progress": "none"},
            "checkpoint": {"at_end": False},
        }


class Log:
    """The log of finished runs and timings; a line is valid while its configuration is current."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def lines(self, stage: str, task: str) -> list[Line]:
        """Return the lines of one stage and task, oldest first."""
        if not self._path.exists():
            return []
        lines = map(json.loads, self._path.read_text().splitlines())
        return [line for line in lines if line["what"] == stage and line["task"] == task]

    def append(self, line: Line) -> None:
        """Append one line with a single write."""
        with open(self._path, "a") as file:
            file.write(json.dumps(line, separators=(",", ":")) + "\n")

    def find(self, case: Case, times: StepTimes | None = None, target: float = 0.0) -> Line | None:
        """Return the newest run of a case with these step times that went at least to `target`."""
        sign = fingerprint(case, times)
        for line in reversed(self.lines(case.what, case.task)):
            ran_to_end = not line["target"]
            alike = line["target"] <= target and line.get("span") == case.of_task.span
            if line["fingerprint"] == sign and (ran_to_end or alike):
                return line
        return None


def fingerprint(case: Case, times: StepTimes | None) -> str:
    """Return a hash of the configuration and of the step times given to the policy."""
    times_key = [f"{times.fixed_s:.3g}", f"{times.per_sample_s:.3g}"] if times else []
    text = json.dumps([case.build_config(), times_key], sort_keys=True)
    return f"{zlib.crc32(text.encode()):08x}"


def run_once(log: Log, case: Case, *, times: StepTimes | None = None, target: float = 0.0) -> Line:
    """Return a case's result from the log, or train and log it now."""
    policy_times = times if case.of_method.timed else None
    line = log.find(case, policy_times, target)
    if line is None:
        ranks = case.of_method.ranks
        until = {"target": target, "span": case.of_task.span}
        line = vars(case) | {"fingerprint": fingerprint(case, policy_times)} | until
        line |= train(case.build_config(), ranks, times=policy_times, **until)
        log.append(line)
        print(
            f"{case.what} {case.task}: {case.method}, lr {case.lr:g}, seed {case.seed}: "
            f"{line['curve'][-1]}, target {target:.4f}, {line['cpu_s']:.0f} s",
            file=sys.stderr,
            flush=True,
        )
    return line


def loss_at_budget(line: Line) -> float:
    """Return the smoothed loss at the sample budget; inf if the run stopped before it."""
    task, curve = TASKS[line["task"]], line["curve"]
    within = [point for point in curve if point[1] <= task.budget]
    return smoothed_loss(within, task.span) if curve[-1][1] >= task.budget else math.inf


def lr_grid_cases(task: str) -> Iterator[Case]:
    """Yield the learning rate grid's runs at the initial batch size."""
    for lr in TASKS[task].lrs:
        yield Case("lr", task, FIXED_START, TUNING_SEED, lr)


def best_lr(log: Log, task: str) -> float:
    """Return the learning rate with the lowest loss at the sample budget.

    Raises:
        LookupError: the grid has not been run.
    """
    lines = [log.find(case) for case in lr_grid_cases(task)]
    if None in lines:
        raise LookupError(f"{task}: run the stage lr first")
    best = min(lines, key=lambda line: loss_at_budget(line or {}))
    assert best is not None
    return float(best["lr"])


def target_loss(log: Log, task: str, seeds: Sequence[int]) -> float:
    """Return the initial batch size's loss at the sample budget, averaged over the seeds.

    Raises:
        LookupError: those trainings have not been run.
    """
    lr = best_lr(log, task)
    lines = [log.find(Case("start", task, FIXED_START, seed, lr)) for seed in seeds]
    losses = [loss_at_budget(line) for line in lines if line is not None]
    if len(losses) < len(seeds):
        raise LookupError(f"{task}: run the stage start first")
    return statistics.fmean(losses)
