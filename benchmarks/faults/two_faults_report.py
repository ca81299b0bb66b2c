"""The tables and the picture of the jobs that `two_faults` has recorded."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.faults.harness.results_file import format_cell, markdown_table, read_results
from benchmarks.faults.harness.runner import Result
from benchmarks.figures import BLACK, BLUE, RED, ROOT, create_panels

if TYPE_CHECKING:
    from matplotlib.figure import Figure

RESULTS_FILE = ROOT / "benchmarks/results/two_faults.jsonl"
_TOTALS = {
    "attempts": "attempts",
    "requeues": "requeues",
    "unattended": "completed unattended",
    "identical": "bitwise identical",
}
_ATTEMPT_COLORS = (BLUE, "#d9730d", "#2b7a3d")


def format_table(results: list[Result]) -> str:
    """Return a Markdown table with a row for every trial."""
    rows = []
    for result in sorted(results, key=lambda result: result["job"]):
        faults = [f"{fault['kind']} at {fault['step']}" for fault in result["faults"]]
        outcome = [result.get(key, "") for key in _TOTALS]
        cells = [result["job"], result["scheduler"], faults, *outcome, result["missed"]]
        rows.append([format_cell(cell) for cell in cells])
    return markdown_table(["job", "scheduler", "faults", *_TOTALS.values(), "missed"], rows)


def format_summary(results: list[Result]) -> str:
    """Return the documentation's table. A job that failed still counts after it was repeated."""
    valid = [result for result in results if "error" not in result]
    rows = []
    for scheduler in ("SLURM", "OpenPBS"):
        jobs = [result for result in valid if result["scheduler"] == scheduler]
        faults = [fault for job in jobs for fault in job["faults"]]
        proven = [sum(fault[key] for fault in faults) for key in ("struck", "resumed")]
        totals = [sum(job[key] for job in jobs) for key in _TOTALS]
        cells = [scheduler, len(jobs), *proven, *totals]
        rows.append([format_cell(cell) for cell in cells])
    header = ["scheduler", "jobs", "faults", "resumes", *_TOTALS.values()]
    return markdown_table(header, rows)


def draw(results: Path) -> Figure:
    """Draw the loss of each attempt of the pictured job over that of the undisturbed job."""
    path = results / RESULTS_FILE.name
    jobs = [result for result in read_results(path) if "losses" in result]
    if not jobs:
        raise ValueError(f"{path} has no losses: python -m benchmarks.faults.two_faults run")
    job = jobs[-1]
    title = "One SLURM job across a time limit and a lost node"
    figure, (panel,) = create_panels(1, 1, (7.2, 3.2), title)
    expected = job["undisturbed_losses"]
    steps = range(1, len(expected) + 1)
    band = {"color": "#d5d9dd", "linewidth": 6, "solid_capstyle": "round"}
    panel.plot(steps, expected, label="uninterrupted job", **band)
    for index, attempt in enumerate(job["losses"]):
        first = attempt["first_step"]
        steps = range(first, first + len(attempt["losses"]))
        color = _ATTEMPT_COLORS[index % len(_ATTEMPT_COLORS)]
        line = {"color": color, "linewidth": 1.2, "markersize": 3}
        panel.plot(steps, attempt["losses"], ".-", label=f"attempt {index + 1}", **line)
    top = 1.1 * max(expected)
    for fault in job["faults"]:
        panel.axvline(fault["step"], color=RED, linestyle="--", linewidth=0.9)
        left = fault["step"] + 1
        panel.text(left, 0.94 * top, fault["kind"], color=RED, fontweight="bold")
        resume = f"resumed\nafter step {fault['resumed_after']}"
        panel.text(left, 0.91 * top, resume, color=BLACK, fontsize=8, va="top")
    panel.set(xlabel="step", ylabel="training loss on rank 0")
    panel.set(xlim=(0, len(expected) + 1), ylim=(0, top))
    figure.legend(loc="outside lower center", ncols=4, frameon=False)
    return figure
