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
from typing import TYPE_CHECKING, Any

import numpy as np

from benchmarks.faults.harness.results_file import read_results
from benchmarks.figures import BLUE, GREY, RED, ROOT, create_panels

if TYPE_CHECKING:
    from matplotlib.figure import Figure

RESULTS = ROOT / "benchmarks/results"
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


def count_seconds(times: dict[str, Any], method: str, steps: float, rounds: float) -> float:
    """Return the time of so many steps and rounds of a method, as the median of the turns."""
    own = times[method]
    warmup = int(method.split(":")[2]) if method.startswith("powersgd") else 0
    turns = zip(own["step_s"], own["round_s"], times["dense"]["step_s"], strict=True)
    seconds = [
        (steps - warmup) * step_s + rounds * round_s + warmup * dense_s
        for step_s, round_s, dense_s in turns
    ]
    return float(median(seconds))


def format_table(results: Path = RESULTS) -> str:
    """Return the table of the manual, with each method's best trial."""
    trials = read_trials(results)
    times = read_results(results / "slow_links_times.jsonl")[-1]["times"]
    dense_steps, target = find_target(trials)
    lines = [
        "| Optimizer | Method | Bytes per parameter and step | Final loss "
        f"| Steps to loss {target:.3f} | Time to it at 27 Mbit/s |",
        "|---|---|---|---|---|---|",
    ]
    best = [trial for trial in trials if len(trial.runs) > 1]
    for trial in sorted(best, key=lambda trial: (trial.optimizer, trial.bytes_sent)):
        losses = ", ".join(f"{run['curve'][-1][2]:.3f}" for run in trial.runs)
        cells = [trial.optimizer, trial.label, f"{trial.bytes_sent:#.2g}", losses]
        if reached := reach(trial.curve, target):
            cells += [f"{reached[0]:.0f}", f"{count_seconds(times, trial.method, *reached):.0f} s"]
        else:
            cells += ["not reached", ""]
        lines.append(f"| {' | '.join(cells)} |")
    alone_s = count_seconds(times, "alone", dense_steps, 0)
    lines.append(f"| AdamW | DDP's computing alone | | | {dense_steps:.0f} | {alone_s:.0f} s |")
    return "\n".join(lines)


def draw(results: Path) -> Figure:
    """Draw the final loss of every run against its bytes."""
    title = "A GPT of 0.41 million parameters on 4 nodes: lower and further left is better"
    figure, (panel,) = create_panels(1, 1, (7.5, 4.2), title)
    for trial in read_trials(results):
        losses = [run["curve"][-1][2] for run in trial.runs]
        sent = [trial.bytes_sent] * len(losses)
        if len(losses) == 1:
            panel.plot(sent, losses, "x", color=GREY, label="other trials")
            continue
        marker, color = ("s-", RED) if trial.optimizer == "Muon" else ("o-", BLUE)
        panel.plot(sent, losses, marker, color=color, label=f"{trial.optimizer}, two seeds")
        anchor = trial.bytes_sent, min(losses)
        text = trial.label.removeprefix("DDP's ").removesuffix(" hook")
        panel.annotate(text, anchor, (0, -13), textcoords="offset points", ha="center")
    handles, labels = panel.get_legend_handles_labels()
    legend = dict(sorted(zip(labels, handles, strict=True), key=lambda entry: entry[0]))
    panel.legend(legend.values(), legend.keys(), frameon=False)
    panel.set_xscale("log")
    panel.xaxis.set_major_formatter("{x:g}")
    panel.margins(0.1)
    panel.set_xlabel("Bytes that a node sends per parameter and step")
    panel.set_ylabel("Final validation loss")
    return figure


if __name__ == "__main__":
    print(format_table())
