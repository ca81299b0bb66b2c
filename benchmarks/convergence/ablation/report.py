"""Summarize the ablation's log: step time models, best learning rates and times to the target."""

from __future__ import annotations

import statistics
from typing import Any

from benchmarks.convergence.ablation.cases import (
    FIXED,
    FLAGSHIP,
    LRS,
    NETWORK,
    SEEDS,
    TARGET,
    TRAINED,
    VARIANTS,
    Case,
    Line,
    Log,
)
from benchmarks.convergence.ablation.cluster import NEVER, OFTEN
from benchmarks.machine import describe_machine
from hpctrain.batch import StepTimes


def timed_as(variant: str) -> str:
    """Return the variant whose timings apply; variants that differ only in policy share them."""
    return FLAGSHIP if VARIANTS[variant][:1] == VARIANTS[FIXED][:1] else variant


def fit_step_times(log: Log, variant: str) -> StepTimes | None:
    """Fit t(B) through the smallest and largest timed batch sizes; None until both exist.

    If the all-reduce takes seconds it hides the cost of a larger batch, and the line is flat.
    """
    by_batch = step_times_by_batch(log, timed_as(variant), NEVER)
    if len(by_batch) < 2:
        return None
    low, high = min(by_batch), max(by_batch)
    slope = max((by_batch[high] - by_batch[low]) / (high - low), 0.0)
    fixed_s = by_batch[low] - slope * low
    rules = Case(variant).load_config().run.sync
    return StepTimes(fixed_s + (sync_round_s(log) / rules[0].every if rules else 0.0), slope)


def step_times_by_batch(log: Log, variant: str, every: int) -> dict[int, float]:
    """Return the measured step time at each batch size, for this period of Leader SGD."""
    key = Case(variant).log_key("shaped") | NETWORK | {"every": every}
    return {line["batch"]: line["step_s"] for line in log.lines(**key)}


def sync_round_s(log: Log) -> float:
    """Return the seconds of one Leader SGD round, which are the same for all variants."""
    synced, without = (step_times_by_batch(log, FLAGSHIP, every) for every in (OFTEN, NEVER))
    return max((OFTEN * (synced[b] - without[b]) for b in synced if b in without), default=0)


def format_times_key(times: StepTimes | None) -> tuple[str, ...]:
    """Format the step times given to a policy as part of a run's log key."""
    return (f"{times.fixed_s:.3g}", f"{times.per_sample_s:.3g}") if times else ()


def find_training(log: Log, case: Case) -> Line | None:
    """Return the logged training that was run with the current step times, or None."""
    adaptive = case.load_config().run.batch.adaptive
    times = fit_step_times(log, case.variant) if adaptive else None
    return log.find(case.log_key("count", *format_times_key(times)))


def time_to_target_s(line: Line, times: StepTimes) -> float:
    """Return the modelled seconds that a logged training took to reach the target."""
    return float(times.fixed_s * line["steps"] + times.per_sample_s * line["samples"])


def best_lr(log: Log, variant: str) -> float | None:
    """Return the learning rate that reaches the target first on the first seed, or None.

    Until t(B) is known this goes by the number of steps, which is equivalent at a fixed batch size.
    """
    times = fit_step_times(log, variant) or StepTimes(1.0, 0.0)
    runs = {lr: find_training(log, Case(variant, lr, SEEDS[0])) for lr in LRS}
    arrived = {lr: line for lr, line in runs.items() if line and line["steps"] is not None}
    return min(arrived, key=lambda lr: time_to_target_s(arrived[lr], times)) if arrived else None


def summarise(log: Log) -> dict[str, Any]:
    """Build the result record, with everything that is known about each variant."""
    variants: dict[str, Any] = {}
    for variant in VARIANTS:
        sent = log.lines(what="bytes", variant=variant)
        by_layout = {f"4 x {line['per_node']}": line["bytes_per_node"] for line in sent}
        variants[variant] = {"bytes_per_node": by_layout}
        if variant in TRAINED:
            variants[variant] |= summarise_variant(log, variant)
    record = {"target": str(TARGET), "network": NETWORK, "variants": variants}
    for line in log.lines(what="whole", **NETWORK)[-1:]:
        record["whole"] = {name: line[name] for name in ("lr", "steps", "samples", "seconds")}
        record["whole"]["batches"] = line["batches"]
    lines = log.lines(what="shaped", **NETWORK)
    record["load_average"] = max((line["load_average"] for line in lines), default=None)
    return record | {"machine": describe_machine()}


def summarise_variant(log: Log, variant: str) -> dict[str, Any]:
    """Summarize a variant's runs at its best learning rate, with seconds if t(B) is known."""
    lr, times = best_lr(log, variant), fit_step_times(log, variant)
    if lr is None:
        return {}
    lines = [line for seed in SEEDS if (line := find_training(log, Case(variant, lr, seed)))]
    summary: dict[str, Any] = {
        "lr": lr,
        "steps": [line["steps"] for line in lines],
        "samples": [line["samples"] for line in lines],
        "batches": [line["batches"] for line in lines],
    }
    if times is None:
        return summary
    summary |= {"fixed_s": times.fixed_s, "per_sample_s": times.per_sample_s, "curves": []}
    for line in lines:
        points = [(at, samples, accuracy) for at, samples, _, accuracy in line["curve"]]
        spent = [times.fixed_s * at + times.per_sample_s * samples for at, samples, _ in points]
        summary["curves"].append(
            [[round(s, 2), accuracy] for s, (*_, accuracy) in zip(spent, points, strict=True)]
        )
    arrived = [time_to_target_s(line, times) for line in lines if line["steps"] is not None]
    if len(arrived) == len(lines):
        summary |= {"seconds": arrived, "time_s": statistics.median(arrived)}
    return summary


def format_table(record: dict[str, Any]) -> str:
    """Format the result record as a Markdown table."""
    rows = [
        "| variant | lr | steps | samples | t(64) | t(256) | time | of flagship "
        "| MB per step and node, 4 x 1 | 4 x 2 |",
        "|---|---|---|---|---|---|---|---|---|---|",
    ]
    usual = record["variants"][FLAGSHIP].get("time_s")
    for variant, result in record["variants"].items():
        cells = [variant, *_count_cells(result), *_time_cells(result, usual)]
        cells += [_format_mb(result["bytes_per_node"].get(layout)) for layout in ("4 x 1", "4 x 2")]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def _count_cells(result: dict[str, Any]) -> list[str]:
    if "lr" not in result:
        return ["-"] * 3
    counts = [[n for n in result[name] if n is not None] for name in ("steps", "samples")]
    return [f"{result['lr']:g}", *(f"{statistics.median(n):,.0f}" for n in counts)]


def _time_cells(result: dict[str, Any], usual: float | None) -> list[str]:
    if "fixed_s" not in result:
        return ["-"] * 4
    steps = [result["fixed_s"] + batch * result["per_sample_s"] for batch in (64, 256)]
    cells = [f"{1e3 * step_s:.0f} ms" for step_s in steps]
    if "time_s" not in result:
        return [*cells, "not reached", "-"]
    share = f"{result['time_s'] / usual:.2f}" if usual else "-"
    return [*cells, f"{result['time_s']:.0f} s", share]


def _format_mb(nbytes: int | None) -> str:
    return "-" if nbytes is None else f"{nbytes / 1e6:.3f}"
