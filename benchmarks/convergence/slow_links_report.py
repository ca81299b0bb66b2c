"""Print the comparison on slow links from the stored runs and times of `slow_links`.

    python -m benchmarks.convergence.slow_links_report

A method's best trial is the one that also ran with a second seed, and its curve is the mean of
both. The target is dense AdamW's loss after three quarters of its steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any

import numpy as np

from benchmarks.faults.harness.results_file import markdown_table, read_results
from benchmarks.figures import ROOT, format_rate

RESULTS = ROOT / "benchmarks/results"
RATES = ("27mbit", "270mbit", "1gbit")
LABELS = {
    "ortholoco": "OrthoLoCo",
    "diloco": "4-bit DiLoCo",
    "int4": "4-bit gradients",
    "powersgd": "DDP's PowerSGD hook",
    "float16": "DDP's float16 hook",
    "dense": "DDP",
    "slowmo": "4-bit SlowMo",
}


@dataclass(frozen=True)
class Trial:
    """The runs of one method with one setting, one for each seed."""

    method: str
    runs: list[dict[str, Any]]

    @property
    def label(self) -> str:
        return LABELS[self.method.removesuffix("+muon").partition(":")[0]]

    @property
    def optimizer(self) -> str:
        return "Muon" if self.method.endswith("+muon") else "AdamW"

    @property
    def bytes_sent(self) -> float:
        return mean(float(run["bytes"]) for run in self.runs)

    @property
    def curve(self) -> np.ndarray:
        """The mean of the runs' rows (step, rounds, loss)."""
        return np.asarray(np.mean([run["curve"] for run in self.runs], axis=0))


def read_trials(results: Path) -> list[Trial]:
    """Return all stored trials."""
    runs: dict[tuple[str, float], list[dict[str, Any]]] = {}
    for run in read_results(results / "slow_links.jsonl"):
        runs.setdefault((run["method"], run["lr"]), []).append(run)
    return [Trial(method, seeds) for (method, _), seeds in runs.items()]


def read_best_trials(results: Path) -> list[Trial]:
    """Return each method's best trial, in the order of the table."""
    best = [trial for trial in read_trials(results) if len(trial.runs) > 1]
    return sorted(best, key=lambda trial: (trial.optimizer, trial.bytes_sent))


def read_timings(results: Path) -> dict[str, dict[str, Any]]:
    """Return the latest stored timing at each of `RATES`."""
    latest = {run["rate"]: run for run in read_results(results / "slow_links_times.jsonl")}
    return {rate: latest[rate] for rate in RATES}


def find_target(trials: list[Trial]) -> tuple[float, float]:
    """Return three quarters of dense AdamW's steps, and its loss there."""
    (dense,) = (trial for trial in trials if trial.method == "dense" and len(trial.runs) > 1)
    steps, _, losses = dense.curve.T
    step = 0.75 * steps[-1]
    return step, float(np.interp(step, steps, losses))


def reach(curve: np.ndarray, loss: float) -> tuple[float, float] | None:
    """Return the interpolated steps and rounds after which a curve first reaches a loss."""
    for before, after in pairwise(curve):
        if after[2] <= loss < before[2]:
            share = (before[2] - loss) / (before[2] - after[2])
            steps, rounds, _ = before + share * (after - before)
            return steps, rounds
    return None


def count_seconds(times: dict[str, Any], method: str, steps: float, rounds: float) -> list[float]:
    """Return the time of so many steps and rounds of a method, for each turn."""
    own = times[method]
    warmup = int(method.split(":")[2]) if method.startswith("powersgd") else 0
    turns = zip(own["step_s"], own["round_s"], times["dense"]["step_s"], strict=True)
    return [
        (steps - warmup) * step_s + rounds * round_s + warmup * dense_s
        for step_s, round_s, dense_s in turns
    ]


def format_table(results: Path = RESULTS) -> str:
    """Return a table with each method's best trial."""
    trials = read_best_trials(results)
    links = [timing["times"] for timing in read_timings(results).values()]
    dense_steps, target = find_target(trials)

    def format_times(method: str, steps: float, rounds: float) -> list[str]:
        seconds = [median(count_seconds(times, method, steps, rounds)) for times in links]
        return [f"{steps:.0f}", *(f"{each:.0f} s" for each in seconds)]

    rows = []
    for trial in trials:
        losses = ", ".join(f"{run['curve'][-1][2]:.3f}" for run in trial.runs)
        cells = [trial.optimizer, trial.label, f"{trial.bytes_sent:#.2g}", losses]
        if reached := reach(trial.curve, target):
            cells += format_times(trial.method, *reached)
        else:
            cells += ["not reached"] + [""] * len(RATES)
        rows.append(cells)
    rows.append(["AdamW", "DDP's computing alone", "", "", *format_times("alone", dense_steps, 0)])
    header = ["Optimizer", "Method", "Bytes per parameter and step", "Final loss"]
    header += [f"Steps to loss {target:.3f}", *(f"Time at {format_rate(rate)}" for rate in RATES)]
    return markdown_table(header, rows)


if __name__ == "__main__":
    print(format_table())
