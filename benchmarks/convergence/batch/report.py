"""Build the result record and the tables of `batch_policies.py` from its log."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

from scipy import stats

from benchmarks.convergence.batch.cluster import fit_step_times, step_times_by_batch
from benchmarks.convergence.batch.runs import Case, Line, Log, best_lr, target_loss
from benchmarks.convergence.batch.target import first_at_target
from benchmarks.convergence.batch.tasks import FIXED_START, SEEDS, TASKS, methods_for
from benchmarks.machine import describe_machine
from hpctrain.batch import StepTimes

Record = dict[str, Any]
OURS = "goodput"
PUBLISHED = ("AdaBatch as published", "DiveBatch as published")
GOALS = {
    "start batch": 2.0,
    "AdaBatch, best period": 1.5,
    "AdaBatch as published": 1.5,
    "DiveBatch, best period": 1.2,
    "DiveBatch as published": 1.2,
    "AdaptDL": 1.0,
    "best fixed batch": 0.7,
}
"""Target speedup over each baseline, as the geometric mean over the tasks."""


def summarise(log: Log, tasks: Iterable[str]) -> Record:
    """Return every method's time on each task, and the goodput policy's overall speedups."""
    record: Record = {"method": "alpha x steps + beta x samples to the target", "tasks": {}}
    for task in tasks:
        record["tasks"][task] = summarise_task(log, task)
    record["gains"] = {
        name: {
            "each": {task: result["gains"].get(name) for task, result in record["tasks"].items()},
            "mean": geometric_mean(
                result["gains"].get(name) for result in record["tasks"].values()
            ),
            "goal": goal,
        }
        for name, goal in GOALS.items()
    }
    return record | {"machine": describe_machine()}


def summarise_task(log: Log, task: str) -> Record:
    """Return one task's part of the result record."""
    defined, lr, times = TASKS[task], best_lr(log, task), fit_step_times(log, task)
    target = target_loss(log, task, SEEDS)
    medians = step_times_by_batch(log, task)
    record: Record = {
        "title": defined.title,
        "lr": lr,
        "epochs": defined.epochs,
        "target": target,
        "alpha_s": times.fixed_s,
        "beta_s": times.per_sample_s,
        "b_half": times.b_half,
        "step_s": medians,
        "misfit": {b: predict_step_s(times, b) / seconds - 1 for b, seconds in medians.items()},
        "methods": {},
    }
    for name, method in methods_for(defined).items():
        stage = "start" if name == FIXED_START else "run"
        lines = [
            log.find(Case(stage, task, name, seed, lr), times if method.timed else None, target)
            for seed in SEEDS
        ]
        ran = [line for line in lines if line is not None]
        if ran:
            summary = summarise_method(ran, target, times)
            record["methods"][name] = {"family": method.family} | summary
    record["chosen"] = choose_baselines(record["methods"])
    ours = record["methods"].get(OURS)
    record["gains"] = {}
    if ours and all(ours["reached"]):  # else it has no time to the target
        record["gains"] = {
            name: record["methods"][chosen]["mean_s"] / ours["mean_s"]
            for name, chosen in record["chosen"].items()
        }
    record["final"] = compare_final(log, task, lr, times)
    record["shaped"] = [summarise_cluster_run(x, times) for x in log.lines("shaped", task)[-1:]]
    return record


def predict_step_s(times: StepTimes, batch: float) -> float:
    """Return the modelled step time at a batch size."""
    return times.fixed_s + times.per_sample_s * batch


def summarise_method(lines: Sequence[Line], target: float, times: StepTimes) -> Record:
    """Return a method's time to the target by seed; its total time if it missed the target."""
    rows = []
    for line in lines:
        reached = first_at_target(line["curve"], TASKS[line["task"]].span, target)
        steps, samples = reached or line["curve"][-1][:2]
        seconds = times.fixed_s * steps + times.per_sample_s * samples
        rows.append((seconds, steps, samples, reached is not None))
    seconds_S, steps_S, samples_S, reached_S = (list(column) for column in zip(*rows, strict=True))
    return {
        "seeds": [line["seed"] for line in lines],
        "seconds": seconds_S,
        "steps": steps_S,
        "samples": samples_S,
        "reached": reached_S,
        "mean_s": statistics.fmean(seconds_S),
        "curve": lines[0]["curve"],
        "plan": lines[0]["plan"],
    }


def choose_baselines(results: Record) -> dict[str, str]:
    """Choose the fastest method of each family as the baseline for the comparison.

    A method that missed the target on some seed is chosen only if there is no other, because its
    time is a lower bound.
    """
    names = {"start batch": FIXED_START}
    families = {
        "best fixed batch": "fixed",
        "AdaBatch, best period": "AdaBatch",
        "DiveBatch, best period": "DiveBatch",
        "AdaptDL": "AdaptDL",
    }
    for baseline, family in families.items():
        members = [n for n, r in results.items() if r["family"] == family and n not in PUBLISHED]
        reached = [n for n in members if all(results[n]["reached"])]
        if members:
            names[baseline] = min(reached or members, key=lambda name: results[name]["mean_s"])
    return names | {name: name for name in PUBLISHED if name in results}


def geometric_mean(values: Iterable[float | None]) -> float | None:
    """Return the geometric mean, or None if a value is missing."""
    listed = list(values)
    present = [value for value in listed if value is not None]
    return statistics.geometric_mean(present) if present and len(present) == len(listed) else None


def compare_final(log: Log, task: str, lr: float, times: StepTimes) -> Record | None:
    """Return the policy's final accuracy minus the initial batch size's, paired by seed."""
    both = []
    for seed in range(5):
        pair = [
            log.find(Case("final", task, name, seed, lr), times if name == OURS else None)
            for name in (OURS, FIXED_START)
        ]
        if None not in pair:
            both.append([100 * line["curve"][-1][3] for line in pair if line])
    if len(both) < 2:
        return None
    diffs = [ours - theirs for ours, theirs in both]
    spread = stats.t.ppf(0.95, len(diffs) - 1) * statistics.stdev(diffs) / math.sqrt(len(diffs))
    mean = statistics.fmean(diffs)
    accuracy = [statistics.fmean(column) for column in zip(*both, strict=True)]
    return {
        "goodput": accuracy[0],
        "start": accuracy[1],
        "each": diffs,
        "mean": mean,
        "lower_95": mean - spread,
    }


def summarise_cluster_run(line: Line, times: StepTimes) -> Record:
    """Return a cluster run's measured time to the target, and the time that t(B) predicts."""
    reached = first_at_target(line["curve"], TASKS[line["task"]].span, line["target"])
    if reached is None:
        return {"reached": False}
    steps, samples = reached
    spent = [second for _, _, second in line["steps"][1 : steps + 1]]
    return {
        "reached": True,
        "steps": steps,
        "samples": samples,
        "seconds": sum(spent),
        "by_the_line_s": times.fixed_s * steps + times.per_sample_s * samples,
        "load_average": line["load_average"],
        "plan": line["plan"],
    }


def bound_mark(result: Record, method: str) -> str:
    """Return "≥ " if the baseline missed the target on some seed, else ""."""
    reached = result["methods"].get(method, {}).get("reached", [True])
    return "" if all(reached) else "≥ "


def format_table(record: Record) -> str:
    """Format the result record as Markdown tables."""
    tasks = record["tasks"]
    rows = [f"| goodput, times as fast as | {' | '.join(tasks)} | geometric mean | goal |"]
    rows.append("|---" * (len(tasks) + 3) + "|")
    for name, gain in record["gains"].items():
        cells = []
        for task, entry in tasks.items():
            ratio, chosen = gain["each"].get(task), entry["chosen"].get(name, "")
            cells.append(
                "" if ratio is None else f"{bound_mark(entry, chosen)}{ratio:.2f} ({chosen})"
            )
        least = max((bound_mark(t, t["chosen"].get(name, "")) for t in tasks.values()), key=len)
        mean = "" if gain["mean"] is None else f"{least}{gain['mean']:.2f}"
        rows.append(f"| {name} | {' | '.join(cells)} | {mean} | {gain['goal']} |")
    texts = ["\n".join(rows)]
    for task, entry in tasks.items():
        head = (
            f"{task}: {entry['title']}; lr {entry['lr']:g} at the start batch, target loss "
            f"{entry['target']:.4f}; t(B) = {1e3 * entry['alpha_s']:.2f} ms + "
            f"{1e6 * entry['beta_s']:.2f} us x B"
        )
        lines = [head, "", "| | seconds | samples | steps |", "|---|---|---|---|"]
        for name, method in entry["methods"].items():
            missed = "" if all(method["reached"]) else " (not reached)"
            lines.append(
                f"| {name} | {method['mean_s']:.2f}{missed} | "
                f"{statistics.fmean(method['samples']):,.0f} | "
                f"{statistics.fmean(method['steps']):,.0f} |"
            )
        if entry["final"]:
            final = entry["final"]
            lines.append(
                f"\nFinal accuracy {final['goodput']:.2f} %, start batch {final['start']:.2f} %: "
                f"{final['mean']:+.2f} points, 95 % bound {final['lower_95']:+.2f}"
            )
        for shaped in entry["shaped"]:
            if shaped["reached"]:
                lines.append(
                    f"\nOn the cluster: {shaped['seconds']:.2f} s in {shaped['steps']} steps, "
                    f"{shaped['by_the_line_s']:.2f} s by the line"
                )
        texts.append("\n".join(lines))
    return "\n\n".join(texts)
