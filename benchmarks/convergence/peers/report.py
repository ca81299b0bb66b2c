"""Build the result record and the tables of `time_to_target.py` from its log."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

from scipy import stats

from benchmarks.convergence.peers.job import SETTLED_AT, Job
from benchmarks.convergence.peers.log import KEYS, Line, Log
from benchmarks.convergence.peers.target import Target
from benchmarks.convergence.peers.tasks import DENSE, NEVER_SYNCED, SYSTEMS, TASKS
from benchmarks.machine import describe_machine

Summary = dict[str, Any]


def median(numbers: Sequence[float] | float) -> float:
    """Return the median of a list (NaN if empty), or a single number unchanged."""
    if isinstance(numbers, (int, float)):
        return float(numbers)
    return statistics.median(numbers) if numbers else float("nan")


def summarise(log: Log) -> Summary:
    """Return each system's steps, step time and time to target, by task and layout."""
    lines = current_lines(log.lines())
    record: Summary = {"method": "steps to target x median step", "groups": []}
    for task, defined in TASKS.items():
        target = defined.target
        task_lines = [line for line in lines if line["task"] == task]
        places = {(line["ranks"], line["per_node"]) for line in task_lines if line["ranks"] > 1}
        for ranks, per_node in sorted(places, key=lambda place: (place[1], -place[0])):
            runs = [line for line in task_lines if _matches_layout(line, ranks, per_node)]
            rates = sorted({line["rate"] for line in runs if line["what"] == "shaped"}) or [""]
            for rate in rates:
                summaries = {name: _summarise_system(name, runs, rate, target) for name in SYSTEMS}
                systems = {name: system for name, system in summaries.items() if system}
                for system in systems.values():
                    if DENSE in systems and system["steps_of"] != DENSE:
                        final = compare_final(system, systems[DENSE], target)
                        system["final_less_dense"] = final
                ceiling = None
                if is_timed(systems, DENSE) and is_timed(systems, NEVER_SYNCED):
                    ceiling = systems[DENSE]["step_s"] / systems[NEVER_SYNCED]["step_s"]
                group = {
                    "task": task,
                    "title": defined.title,
                    "target": str(target),
                    "ranks": ranks,
                    "per_node": per_node,
                    "place": _format_layout(ranks, per_node),
                    "rate": rate,
                    "parameters": next((x["parameters"] for x in runs if "parameters" in x), None),
                    "links": next((x["links"] for x in runs if x.get("links")), None),
                    "ceiling": ceiling,
                    "systems": systems,
                }
                record["groups"].append(group)
    record["machine"] = describe_machine()
    return record


def is_timed(systems: Summary, name: str) -> bool:
    """Return True if the system's step time was measured."""
    return "step_s" in systems.get(name, {})


def current_lines(lines: Iterable[Line]) -> list[Line]:
    """Return the newest run of each key whose task and system definitions are unchanged."""
    newest: dict[tuple[Any, ...], Line] = {}
    for line in lines:
        if line["task"] not in TASKS or line["system"] not in SYSTEMS:
            continue
        if Job(**line["job"]).fingerprint() == line["fingerprint"]:
            newest[tuple(line[name] for name in KEYS)] = line
    return list(newest.values())


def _summarise_system(name: str, lines: list[Line], rate: str, target: Target) -> Summary | None:
    steps_of = SYSTEMS[name].steps_of or name
    counted = [x for x in lines if _is_run_of(x, "steps", steps_of)]
    shaped = [x for x in lines if _is_run_of(x, "shaped", name) and x["rate"] == rate]
    ends = [x for x in lines if _is_run_of(x, "final", steps_of)]
    if not counted and not shaped and not ends:
        return None
    summary: Summary = {"steps_of": steps_of}
    grid: dict[float, list[int | None]] = {}
    for line in sorted(counted, key=lambda x: (x["lr"], x["seed"])):
        grid.setdefault(line["lr"], []).append(target.reached_at(line["curve"]))
    summary["reached"] = {f"{lr:g}": steps for lr, steps in grid.items()}
    n_seeds = max((len(steps) for steps in grid.values()), default=0)
    means = {
        lr: statistics.mean(s for s in steps if s is not None)
        for lr, steps in grid.items()
        if len(steps) == n_seeds and None not in steps
    }
    if means:
        best = min(means, key=lambda lr: means[lr])
        summary |= {"best_lr": best, "steps": means[best], "each": grid[best], "seeds": n_seeds}
    if evaluated := [x for x in counted if x["curve"]]:
        nearest = min(evaluated, key=lambda x: x["curve"][-1][1])["lr"]
        shown = summary.get("best_lr", nearest)
        summary["curves"] = [x["curve"] for x in evaluated if x["lr"] == shown]
    if shaped:
        # Local SGD synchronizes in few steps, which a median would miss.
        typical = statistics.fmean if "sync" in SYSTEMS[name].tables else median
        summary["step_s_rounds"] = [typical(x["step_s"]) for x in shaped]
        summary["step_s"] = typical([s for x in shaped for s in x["step_s"]])
        summary["first_10_s"] = median([sum(x["step_s"][:10]) for x in shaped])
        summary["steps_timed"] = [x["steps"] for x in shaped]
        links = [median(x["link_bytes"][-(x["steps"] - SETTLED_AT) :]) for x in shaped]
        summary["link_bytes_per_step"] = median(links)
        summary["load_average"] = [x["load_average"] for x in shaped]
    summary |= _summarise_final(ends, target)
    full_runs = [x for x in lines if _is_run_of(x, "full", name) and x["rate"] == rate]
    summary["full"] = [_summarise_full_run(line, target) for line in full_runs]
    if means and shaped:
        summary["time_s"] = summary["steps"] * summary["step_s"]
    return summary


def _summarise_final(lines: list[Line], target: Target) -> Summary:
    """Return the last evaluations by seed, at the best learning rate among those with most seeds.

    Learning rates at which some seed diverged are excluded.
    """
    diverged: dict[str, list[int]] = {}
    for line in (x for x in lines if not x["curve"]):
        diverged.setdefault(f"{line['lr']:g}", []).append(line["seed"])
    by_lr: dict[float, dict[int, list[float]]] = {}
    for line in (x for x in lines if f"{x['lr']:g}" not in diverged):
        by_lr.setdefault(line["lr"], {})[line["seed"]] = line["curve"][-1]

    def rank(lr: float) -> tuple[int, float]:
        mean = statistics.mean(point[target.column] for point in by_lr[lr].values())
        return len(by_lr[lr]), mean if target.measure == "accuracy" else -mean

    best = max(by_lr, key=rank, default=None)
    chosen = {} if best is None else by_lr[best]
    return {"final_lr": best, "final": chosen, "final_diverged": diverged}


def _matches_layout(line: Line, ranks: int, per_node: int) -> bool:
    """Return True if a run used this layout of ranks, or would give the same result with it."""
    if line["ranks"] == 1:
        return True
    flat = SYSTEMS[line["system"]].flat and line["what"] in ("steps", "final")
    return bool(line["ranks"] == ranks and (line["per_node"] == per_node or flat))


def _format_layout(ranks: int, per_node: int) -> str:
    return f"{ranks // per_node} nodes x {per_node} rank{'s' if per_node > 1 else ''}"


def _is_run_of(line: Line, stage: str, system: str) -> bool:
    return bool(line["what"] == stage and line["system"] == system)


def compare_final(ours: Summary, dense: Summary, target: Target) -> Summary | None:
    """Compare the last evaluations after equal steps, paired by seed: a system minus dense.

    Args:
        ours: A system's part of the summary.
        dense: The dense float32 baseline's part.
        target: Selects the metric; lower accuracy or higher loss is worse.

    Returns:
        The mean difference and its one-sided 95 % bound (Student's t) on the worse side.
    """
    seeds = sorted(ours["final"].keys() & dense["final"].keys())
    if len(seeds) < 2:
        return None
    column = target.column
    diffs = [ours["final"][seed][column] - dense["final"][seed][column] for seed in seeds]
    spread = stats.t.ppf(0.95, len(diffs) - 1) * statistics.stdev(diffs) / math.sqrt(len(diffs))
    mean = statistics.fmean(diffs)
    worst = mean - spread if target.measure == "accuracy" else mean + spread
    return {"seeds": seeds, "each": diffs, "mean": mean, "worst_95": worst}


def _summarise_full_run(line: Line, target: Target) -> Summary:
    """Return the steps and seconds of an end-to-end training on the virtual cluster."""
    summary: Summary = {name: line[name] for name in ("lr", "seed", "steps", "load_average")}
    steps = [int(point[0]) for point in line["curve"]]
    reached = target.reached_at(line["curve"])
    seconds = None if reached is None else line["curve_s"][steps.index(reached)]
    return summary | {"reached": reached, "seconds_to_target": seconds}


def _format_arrival(full_run: Summary) -> str:
    if full_run["reached"] is None:
        return "target not reached"
    seconds = f"{full_run['seconds_to_target']:,.0f} s"
    return f"target at step {full_run['reached']} after {seconds} (evaluations not counted)"


def format_table(record: Summary) -> str:
    """Format the record as Markdown, with one table per task, layout and link rate."""
    texts = []
    for group in record["groups"]:
        ours = [
            s["time_s"]
            for name, s in group["systems"].items()
            if SYSTEMS[name].family == "hpctrain" and "time_s" in s
        ]
        fastest = min(ours, default=None)
        rows = [
            f"{group['title']}; {group['place']}, {group['rate'] or 'not timed'}; "
            f"target {group['target']}",
            "",
            "| | lr | steps (each seed) | step | MB per node and step | time | over ours |",
            "|---|---|---|---|---|---|---|",
        ]
        for name, summary in group["systems"].items():
            if "step_s" not in summary and (summary["steps_of"] != name or not summary["reached"]):
                continue  # neither timed here nor counted
            rows.append(f"| {name} | {' | '.join(_table_cells(summary, fastest))} |")
        if group["ceiling"]:
            rows.append(f"\n{_format_ceiling(group)}")
        for name, summary in group["systems"].items():
            for full_run in summary["full"]:
                rows.append(
                    f"\n{name}, one training on the cluster, lr {full_run['lr']:g}, seed "
                    f"{full_run['seed']}: {full_run['steps']} steps, {_format_arrival(full_run)}."
                )
        for name, summary in group["systems"].items():
            if compared := summary.get("final_less_dense"):
                rows.append(f"\n{name}, {_format_final(compared, group['target'])}.")
        texts.append("\n".join(rows))
    return "\n\n".join(texts)


def _format_ceiling(group: Summary) -> str:
    """Describe the speedup of a step without communication, and how close each system comes."""
    systems, ceiling = group["systems"], group["ceiling"]
    dense, alone = systems[DENSE], systems[NEVER_SYNCED]
    dense_ms, alone_ms = 1e3 * dense["step_s"], 1e3 * alone["step_s"]
    text = (
        f"Ceiling: dense step {dense_ms:,.0f} ms over computing {alone_ms:,.0f} ms = {ceiling:.1f}"
    )
    if "time_s" in dense:
        for name, summary in systems.items():
            if "sync" in SYSTEMS[name].tables and "time_s" in summary:
                ratio = dense["time_s"] / summary["time_s"]
                text += f"; {name} {ratio:.1f}x, {ratio / ceiling:.2f} of it"
    return text + "."


def _format_final(compared: Summary, target: str) -> str:
    scale, unit = (100, "points") if target.startswith("accuracy") else (1, "nats")
    mean, worst = (scale * compared[name] for name in ("mean", "worst_95"))
    return (
        f"last evaluation after equal steps, less that of the dense sum: mean {mean:+.3f} {unit} "
        f"over {len(compared['seeds'])} paired seeds, 95 % bound {worst:+.3f}"
    )


def _table_cells(summary: Summary, fastest: float | None) -> list[str]:
    lr, steps, step, sent, time, over = [""] * 6
    if "steps" in summary:
        lr = f"{summary['best_lr']:g}"
        steps = f"{summary['steps']:,.0f} ({', '.join(str(s) for s in summary['each'])})"
    elif summary["reached"]:
        steps = "; ".join(f"lr {lr}: {steps}" for lr, steps in summary["reached"].items())
    if "step_s" in summary:
        step = f"{1e3 * summary['step_s']:,.0f} ms"
        sent = f"{summary['link_bytes_per_step'] / 1e6:.2f}"
    if "time_s" in summary:
        time = f"{summary['time_s']:,.0f} s"
        over = f"{summary['time_s'] / fastest:.1f}x" if fastest else ""
    return [lr, steps, step, sent, time, over]
