"""Compare systems at a common loss chosen afterwards: steps and time to it, and the final loss.

    time = steps to the loss x seconds per step

The step is interpolated between two evaluations. Steps are compared as ratios to the dense baseline
and losses as differences, paired by seed. Intervals are two-sided 95 % Student's t intervals; for
ratios they are computed on the logarithms.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from scipy import stats

from benchmarks.convergence.peers.log import Line
from benchmarks.convergence.peers.plan import Progress
from benchmarks.convergence.peers.tasks import NEVER_SYNCED, SYSTEMS, TASKS
from benchmarks.machine import describe_machine

Summary = dict[str, Any]
Curve = Sequence[Sequence[float]]
WARM = 12
"""Number of warm-up steps excluded from a timing, in which buckets form and methods start."""
AT = 0.75
"""Fraction of the dense baseline's steps at which its mean loss is the default common loss."""


def reached_at(curve: Curve, loss: float) -> float | None:
    """Return the interpolated step at which a loss is reached and held at the next evaluation.

    Args:
        curve: The (step, loss, ...) of each evaluation.
        loss: The loss to reach.
    """
    for number, (step, lower, *_) in enumerate(curve):
        if any(point[1] > loss for point in curve[number : number + 2]):
            continue
        if number == 0:
            return float(step)
        earlier, higher = curve[number - 1][:2]
        return float(earlier + (step - earlier) * (higher - loss) / (higher - lower))
    return None


def confidence_interval(numbers: Sequence[float]) -> Summary:
    """Return the mean with its 95 % interval; the ends are None for fewer than two numbers."""
    mean = statistics.fmean(numbers)
    if len(numbers) < 2:
        return {"mean": mean, "low": None, "high": None}
    error = statistics.stdev(numbers) / math.sqrt(len(numbers))
    spread = float(stats.t.ppf(0.975, len(numbers) - 1)) * error
    return {"mean": mean, "low": mean - spread, "high": mean + spread}


def compare_with_dense(
    ours: Mapping[int, Curve], dense: Mapping[int, Curve], loss: float
) -> Summary:
    """Return the ratio of steps and the difference of final losses to dense, paired by seed.

    Args:
        ours: A system's curves by seed.
        dense: The dense baseline's curves by seed.
        loss: The common loss. If any run misses it no ratio is reported, since the remaining
            pairs would be biased.
    """
    seeds = sorted(ours.keys() & dense.keys())
    if not seeds:
        return {}
    ends = [ours[seed][-1][1] - dense[seed][-1][1] for seed in seeds]
    summary: Summary = {"seeds": seeds, "last_less_dense": confidence_interval(ends)}
    steps = [(reached_at(ours[seed], loss), reached_at(dense[seed], loss)) for seed in seeds]
    logs = [math.log(a / b) for a, b in steps if a is not None and b is not None]
    if len(logs) == len(seeds):
        ratio = confidence_interval(logs).items()
        summary["over_dense"] = {k: None if x is None else math.exp(x) for k, x in ratio}
    return summary


def step_seconds(lines: Sequence[Line], every: int) -> float:
    """Return the median, over whole rounds of `every` steps, of the mean step time."""
    rounds = []
    for line in lines:
        times = line["step_s"][-(line["steps"] - WARM) :]
        for stop in range(len(times), every - 1, -every):
            rounds.append(statistics.fmean(times[stop - every : stop]))
    return statistics.median(rounds)


def summarise(progress: Progress, loss: float | None = None) -> Summary:
    """Summarize the logged runs of a plan at a common loss.

    Raises:
        ValueError: dense was not trained yet, and no loss is given.
    """
    plan = progress.plan
    trained = (plan.dense, *(SYSTEMS[name].steps_of or name for name in progress.systems))
    curves = {name: _curves(progress, name) for name in trained}
    dense = {seed: curves[plan.dense].get(seed, []) for seed in plan.seeds}
    dense = {seed: curve for seed, curve in dense.items() if curve}
    if loss is None:
        if not dense:
            raise ValueError(f"no training of {plan.dense} is in the log, and no loss was given")
        loss = statistics.fmean(curve[int(AT * len(curve)) - 1][1] for curve in dense.values())
    summary: Summary = {"task": plan.task, "title": TASKS[plan.task].title, "loss": loss}
    summary |= {"dense": plan.dense, "refused": progress.refused, "systems": {}}
    for name in progress.systems:
        counted = plan.dense if name == NEVER_SYNCED else SYSTEMS[name].steps_of or name
        runs = {seed: curve for seed, curve in curves[counted].items() if seed in plan.seeds}
        system: Summary = {"steps_of": counted, "lr": progress.best_lr(counted) if runs else None}
        system["tried"] = {
            f"{lr:g}": "diverged" if last == math.inf else last
            for lr, last in progress.losses_by_lr(counted).items()
        }
        system["reached"] = {seed: reached_at(curve, loss) for seed, curve in runs.items()}
        system |= compare_with_dense(runs, dense, loss)
        system["links"] = {rate: _summarise_timings(progress, name, rate) for rate in plan.rates}
        summary["systems"][name] = system
    again = zip(plan.seeds, progress.other_seeds(), strict=True)
    others = {
        seed: curves[plan.dense][other] for seed, other in again if other in curves[plan.dense]
    }
    summary["dense_again"] = compare_with_dense(others, dense, loss)
    _add_times(summary)
    summary["machine"] = describe_machine()
    return summary


def _curves(progress: Progress, name: str) -> dict[int, Curve]:
    """Return a system's curves by seed, at its best learning rate so far."""
    lr = progress.best_lr(name)
    if lr is None:
        return {}
    seeds = (*progress.plan.seeds, *progress.other_seeds())
    lines = {seed: progress.find_result(progress.training(name, lr, seed)) for seed in seeds}
    return {seed: line["curve"] for seed, line in lines.items() if line and line["curve"]}


def _summarise_timings(progress: Progress, name: str, rate: str) -> Summary:
    runs = [run for run in progress.timings(rate) if run.job.system == name]
    lines = [line for run in runs if (line := progress.find_result(run))]
    if not lines:
        return {}
    every = SYSTEMS[name].every
    sent = [_megabytes(line, every) for line in lines]
    return {
        "step_s": step_seconds(lines, every),
        "step_s_each": [step_seconds([line], every) for line in lines],
        "megabytes": statistics.median(sent),
        "load_average": [line["load_average"] for line in lines],
    }


def _megabytes(line: Line, every: int) -> float:
    """Return the MB that a node sends per step, as counted on its link.

    For hpctrain's local SGD its own count is used, because the final evaluation sends as much as a
    synchronization round.
    """
    if "sync" in SYSTEMS[line["system"]].tables and "stated_bytes" in line:
        nodes = line["ranks"] // line["per_node"]
        return float(line["stated_bytes"][-1]) / nodes / 1e6  # the last row covers 32 steps
    rounds = max(1, (len(line["link_bytes"]) - WARM) // every)
    return statistics.fmean(line["link_bytes"][-every * rounds :]) / 1e6


def _add_times(summary: Summary) -> None:
    """Add the time to the loss on each link; initial dense steps take the dense step time."""
    systems = summary["systems"]
    for name, system in systems.items():
        reached = list(system["reached"].values())
        if not reached or None in reached:
            continue
        system["steps"] = statistics.fmean(reached)
        first = min(SYSTEMS[name].dense_steps, system["steps"])
        for rate, link in system["links"].items():
            dense_link = systems.get(summary["dense"], {"links": {}})["links"].get(rate, {})
            if link and (dense_link or not first):
                begun = first * dense_link["step_s"] if first else 0.0
                link["time_s"] = begun + (system["steps"] - first) * link["step_s"]


def format_table(record: Summary) -> str:
    """Format the record as Markdown, with a row per system and two columns per link."""
    systems = record["systems"]
    rates = list(next(iter(systems.values()))["links"])
    fastest = {rate: _fastest(systems, rate) for rate in rates}
    heads = ["", "lr", f"steps to {record['loss']:.3f}", "over dense's", "last loss less dense's"]
    heads += [text for rate in rates for text in (f"{rate}: step, MB", "time, over ours")]
    rows = [record["title"], "", f"| {' | '.join(heads)} |", "|---" * len(heads) + "|"]
    for name, system in systems.items():
        same = system["steps_of"]
        cells = [name, *(_comparison_cells(system) if same == name else ["", f"as {same}", "", ""])]
        for rate, link in system["links"].items():
            cells.append(f"{link['step_s']:.3f} s, {link['megabytes']:.2f}" if link else "")
            cells.append(_format_time(link, fastest[rate]))
        rows.append(f"| {' | '.join(cells)} |")
    if record["dense_again"]:
        cells = ["dense with other seeds", *_comparison_cells(record["dense_again"])]
        rows.append(f"| {' | '.join(cells + [''] * 2 * len(rates))} |")
    rows += [f"\n{name}: not run. {reason}" for name, reason in record["refused"].items()]
    return "\n".join(rows)


def _fastest(systems: Summary, rate: str) -> float | None:
    """Return the shortest time among hpctrain's systems on this link."""
    links = {name: system["links"][rate] for name, system in systems.items()}
    ours = (n for n in links if SYSTEMS[n].family == "hpctrain" and n != NEVER_SYNCED)
    return min((links[n]["time_s"] for n in ours if "time_s" in links[n]), default=None)


def _format_time(link: Summary, fastest: float | None) -> str:
    if "time_s" not in link:
        return ""
    return f"{link['time_s']:,.0f} s" + (f", {link['time_s'] / fastest:.2f}" if fastest else "")


def _comparison_cells(system: Summary) -> list[str]:
    """Return the cells for the learning rate, the steps, their ratio and the loss difference."""
    lr = f"{system['lr']:g}" if system.get("lr") else ""
    steps = f"{system['steps']:,.0f}" if "steps" in system else ""
    if "steps" not in system and system.get("reached"):
        steps = "not reached"
    ratio, less = (system.get(name) for name in ("over_dense", "last_less_dense"))
    return [lr, steps, _format_interval(ratio, ".3f"), _format_interval(less, "+.4f")]


def _format_interval(summary: Summary | None, form: str) -> str:
    if not summary:
        return ""
    if summary["low"] is None:
        return f"{summary['mean']:{form}}"
    return f"{summary['mean']:{form}} ({summary['low']:{form}} to {summary['high']:{form}})"
