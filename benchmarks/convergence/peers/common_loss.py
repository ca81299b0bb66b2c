"""Systems compared at one loss that is chosen afterwards: steps and seconds to it, the last loss.

    time = steps to the loss x seconds of a step

The step is interpolated between two evaluations. Steps are compared as ratios to those of dense,
losses as differences, pair by pair of equal seeds; intervals are two-sided, 95 %, by Student's t,
for ratios on their logarithms.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from scipy import stats

from benchmarks.convergence.peers.log import Line
from benchmarks.convergence.peers.plan import Progress
from benchmarks.convergence.peers.tasks import ALONE_FOR_EVER, SYSTEMS, TASKS
from benchmarks.machine import describe_machine

Summary = dict[str, Any]
Curve = Sequence[Sequence[float]]
WARM = 12
"""Steps of a timing that do not count: in the first ones buckets form and methods begin."""
AT = 0.75
"""Part of dense's steps after which its mean loss is the common one, unless another is given."""


def reached_at(curve: Curve, loss: float) -> float | None:
    """The step at which a loss was reached, and held at the next evaluation, if there is one.

    Args:
        curve: (step, loss, ...) of each evaluation.
        loss: At most.
    """
    for number, (step, found, *_) in enumerate(curve):
        if any(point[1] > loss for point in curve[number : number + 2]):
            continue
        if number == 0:
            return float(step)
        earlier, higher = curve[number - 1][:2]
        return float(earlier + (step - earlier) * (higher - loss) / (higher - found))
    return None


def interval(numbers: Sequence[float]) -> Summary:
    """Mean and its 95 % interval; the ends are None for fewer than two numbers."""
    mean = statistics.fmean(numbers)
    if len(numbers) < 2:
        return {"mean": mean, "low": None, "high": None}
    error = statistics.stdev(numbers) / math.sqrt(len(numbers))
    spread = float(stats.t.ppf(0.975, len(numbers) - 1)) * error
    return {"mean": mean, "low": mean - spread, "high": mean + spread}


def against(ours: Mapping[int, Curve], dense: Mapping[int, Curve], loss: float) -> Summary:
    """Steps over those of dense, and the last loss less that of dense, in pairs of equal seeds.

    Args:
        ours: A system's curves by seed.
        dense: Those of dense.
        loss: The common one. A pair in which one never reached it has no ratio, and then there is
            none at all: the others would flatter.
    """
    seeds = sorted(ours.keys() & dense.keys())
    if not seeds:
        return {}
    ends = [ours[seed][-1][1] - dense[seed][-1][1] for seed in seeds]
    found: Summary = {"seeds": seeds, "last_less_dense": interval(ends)}
    steps = [(reached_at(ours[seed], loss), reached_at(dense[seed], loss)) for seed in seeds]
    logs = [math.log(a / b) for a, b in steps if a is not None and b is not None]
    if len(logs) == len(seeds):
        ratio = interval(logs).items()
        found["over_dense"] = {k: None if x is None else math.exp(x) for k, x in ratio}
    return found


def step_seconds(lines: Sequence[Line], every: int) -> float:
    """Median over whole rounds of `every` steps of their mean."""
    rounds = []
    for line in lines:
        each = line["step_s"][-(line["steps"] - WARM) :]
        for stop in range(len(each), every - 1, -every):
            rounds.append(statistics.fmean(each[stop - every : stop]))
    return statistics.median(rounds)


def summarise(progress: Progress, loss: float | None = None) -> Summary:
    """What the log has of a plan, at a common loss.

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
    found: Summary = {"task": plan.task, "title": TASKS[plan.task].title, "loss": loss}
    found |= {"dense": plan.dense, "refused": progress.refused, "systems": {}}
    for name in progress.systems:
        counted = plan.dense if name == ALONE_FOR_EVER else SYSTEMS[name].steps_of or name
        mine = {seed: curve for seed, curve in curves[counted].items() if seed in plan.seeds}
        system: Summary = {"steps_of": counted, "lr": progress.best_lr(counted) if mine else None}
        system["tried"] = {
            f"{lr:g}": "diverged" if last == math.inf else last
            for lr, last in progress.tried(counted).items()
        }
        system["reached"] = {seed: reached_at(curve, loss) for seed, curve in mine.items()}
        system |= against(mine, dense, loss)
        system["links"] = {rate: _timed(progress, name, rate) for rate in plan.rates}
        found["systems"][name] = system
    again = zip(plan.seeds, progress.other_seeds(), strict=True)
    others = {
        seed: curves[plan.dense][other] for seed, other in again if other in curves[plan.dense]
    }
    found["dense_again"] = against(others, dense, loss)
    _add_times(found)
    found["machine"] = describe_machine()
    return found


def _curves(progress: Progress, name: str) -> dict[int, Curve]:
    """By seed, at the best step size so far."""
    lr = progress.best_lr(name)
    if lr is None:
        return {}
    seeds = (*progress.plan.seeds, *progress.other_seeds())
    lines = {seed: progress.found(progress.training(name, lr, seed)) for seed in seeds}
    return {seed: line["curve"] for seed, line in lines.items() if line and line["curve"]}


def _timed(progress: Progress, name: str, rate: str) -> Summary:
    runs = [run for run in progress.timings(rate) if run.job.system == name]
    lines = [line for run in runs if (line := progress.found(run))]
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
    """That a node sends per step, as counted on its link; of hpctrain's replicas as they state it,
    because their evaluation at the end sends as much as a meeting."""
    if "sync" in SYSTEMS[line["system"]].tables and "stated_bytes" in line:
        nodes = line["ranks"] // line["per_node"]
        return float(line["stated_bytes"][-1]) / nodes / 1e6  # the last line is of 32 steps
    whole = max(1, (len(line["link_bytes"]) - WARM) // every)
    return statistics.fmean(line["link_bytes"][-every * whole :]) / 1e6


def _add_times(found: Summary) -> None:
    """Seconds to the loss on each link; first steps that send all take as long as dense's."""
    systems = found["systems"]
    for name, system in systems.items():
        reached = list(system["reached"].values())
        if not reached or None in reached:
            continue
        system["steps"] = statistics.fmean(reached)
        first = min(SYSTEMS[name].dense_steps, system["steps"])
        for rate, link in system["links"].items():
            whole = systems.get(found["dense"], {"links": {}})["links"].get(rate, {})
            if link and (whole or not first):
                begun = first * whole["step_s"] if first else 0.0
                link["time_s"] = begun + (system["steps"] - first) * link["step_s"]


def table(record: Summary) -> str:
    """Markdown: a row for each system, two columns for each link."""
    systems = record["systems"]
    rates = list(next(iter(systems.values()))["links"])
    fastest = {rate: _fastest(systems, rate) for rate in rates}
    heads = ["", "lr", f"steps to {record['loss']:.3f}", "over dense's", "last loss less dense's"]
    heads += [text for rate in rates for text in (f"{rate}: step, MB", "time, over ours")]
    rows = [record["title"], "", f"| {' | '.join(heads)} |", "|---" * len(heads) + "|"]
    for name, system in systems.items():
        same = system["steps_of"]
        cells = [name, *(_compared(system) if same == name else ["", f"as {same}", "", ""])]
        for rate, link in system["links"].items():
            cells.append(f"{link['step_s']:.3f} s, {link['megabytes']:.2f}" if link else "")
            cells.append(_time(link, fastest[rate]))
        rows.append(f"| {' | '.join(cells)} |")
    if record["dense_again"]:
        cells = ["dense with other seeds", *_compared(record["dense_again"])]
        rows.append(f"| {' | '.join(cells + [''] * 2 * len(rates))} |")
    rows += [f"\n{name}: not run. {reason}" for name, reason in record["refused"].items()]
    return "\n".join(rows)


def _fastest(systems: Summary, rate: str) -> float | None:
    """Of hpctrain's own."""
    links = {name: system["links"][rate] for name, system in systems.items()}
    ours = (n for n in links if SYSTEMS[n].family == "hpctrain" and n != ALONE_FOR_EVER)
    return min((links[n]["time_s"] for n in ours if "time_s" in links[n]), default=None)


def _time(link: Summary, fastest: float | None) -> str:
    if "time_s" not in link:
        return ""
    return f"{link['time_s']:,.0f} s" + (f", {link['time_s'] / fastest:.2f}" if fastest else "")


def _compared(system: Summary) -> list[str]:
    """lr, steps, their ratio and the difference of losses."""
    lr = f"{system['lr']:g}" if system.get("lr") else ""
    steps = f"{system['steps']:,.0f}" if "steps" in system else ""
    if "steps" not in system and system.get("reached"):
        steps = "not reached"
    ratio, less = (system.get(name) for name in ("over_dense", "last_less_dense"))
    return [lr, steps, _with_ends(ratio, ".3f"), _with_ends(less, "+.4f")]


def _with_ends(found: Summary | None, form: str) -> str:
    if not found:
        return ""
    if found["low"] is None:
        return f"{found['mean']:{form}}"
    return f"{found['mean']:{form}} ({found['low']:{form}} to {found['high']:{form}})"
