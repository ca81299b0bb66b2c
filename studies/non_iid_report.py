"""Summarize the trainings of `studies.non_iid`: means over seeds, differences and intervals.

    python -m studies.non_iid_report --log LOG [--out studies/results/non_iid.json]

Intervals are two-sided 95 % ones by Student's t over the seeds, of differences seed by seed.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from scipy import stats

from benchmarks.figures import BLACK, BLUE, GREY, RED, create_panels, read_results
from benchmarks.machine import describe_machine
from hpctrain.builders.data import load_datasets
from hpctrain.builders.sync import split_off_comparison_samples
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.non_iid_partition import partition_dataset
from hpctrain.data.spec import DataSets
from hpctrain.transport.threads import run_threads
from studies.non_iid import (
    ALL,
    LEADERS,
    LRS,
    MORE,
    PARTITIONS,
    PARTS,
    PERIODS,
    PULLS,
    SCORES,
    SYSTEMS,
    TRIES,
    Case,
    Log,
    case_of,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Line = dict[str, Any]
Summary = dict[str, Any]
Measure = Callable[[Line], float]


def averaged(line: Line) -> float:
    """Accuracy of the average of all replicas, as `studies.non_iid` defines it."""
    curve = line["curve"]
    return float(curve[-1] if line["length"] == "one pass" else np.mean(curve[len(curve) // 2 :]))


ENDS: dict[str, Measure] = {
    "average": lambda line: float(line["curve"][-1]),
    "leader": lambda line: float(line["leader_accuracy"]),
    "replicas": lambda line: float(line["replica_accuracy_mean"]),
    "best replica": lambda line: float(line["replica_accuracy_max"]),
}
"""At the end of training: of the replicas' average, of the leader, the mean over replicas."""


class Runs:
    """The finished trainings by case."""

    def __init__(self, lines: Sequence[Line]) -> None:
        self._lines = {case_of(line): line for line in lines}

    def by_seed(self, case: Case) -> dict[int, Line]:
        """Seed -> what was found; without diverged trainings."""
        result = {c.seed: line for c, line in self._lines.items() if replace(c, seed=0) == case}
        return {seed: line for seed, line in sorted(result.items()) if "curve" in line}

    def mean(self, case: Case, measure: Measure = averaged) -> Summary:
        """Return one case's mean and confidence interval over its seeds."""
        result = self.by_seed(case)
        return interval({seed: measure(line) for seed, line in result.items()})

    def less(self, case: Case, other: Case, measure: Measure = averaged) -> Summary:
        """`case` less `other`, seed by seed."""
        a, b = self.by_seed(case), self.by_seed(other)
        return interval({seed: measure(a[seed]) - measure(b[seed]) for seed in a if seed in b})


def interval(by_seed: dict[int, float]) -> Summary:
    """Mean and half the width of its 95 % interval, in percent of the held-out set."""
    values = [100.0 * value for value in by_seed.values()]
    half = None
    if len(values) > 1:
        quantile = stats.t.ppf(0.975, len(values) - 1)
        half = round(quantile * statistics.stdev(values) / math.sqrt(len(values)), 2)
    return {
        "mean": round(statistics.fmean(values), 2) if values else None,
        "half_95": half,
        "each": [round(value, 2) for value in values],
        "seeds": list(by_seed),
    }


def summarise_leaders(runs: Runs, case: Case) -> Summary:
    """Return how evenly a case's elections were spread, and which replica won most."""
    shares, shards = [], []
    for seed, line in runs.by_seed(case).items():
        leader, times = Counter(map(int, line["leader"])).most_common(1)[0]
        shares.append(times / len(line["leader"]))
        shards.append(shard_of(replace(case, seed=seed), leader))
    return {
        "share_of_the_most_frequent": round(statistics.fmean(shares), 3),
        "by_seed": [round(share, 3) for share in shares],
        "its_samples": [samples for samples, _ in shards],
        "its_largest_class": [round(largest, 3) for _, largest in shards],
    }


def shard_of(case: Case, rank: int) -> tuple[int, float]:
    """A rank's samples, and the share that its most frequent class has of them."""
    run = load_config_from_dict(case.tree()).run
    train, _ = split_off_comparison_samples(run, load(case.length))
    labels = train.labels()
    assert labels is not None
    shards = partition_dataset(run.data, train, case.replicas, case.seed)
    shard = labels if shards is None else labels[shards[rank]]
    return len(shard), float(np.bincount(shard).max() / len(shard))


@cache
def load(length: str) -> DataSets:
    """The data; the same for all cases of a length."""
    run = load_config_from_dict(Case("averaging", length=length).tree()).run
    (data,) = run_threads(1, lambda comm: load_datasets(run.data, comm, 0))
    return data


def elections(runs: Runs) -> Summary:
    """Both scores, by partition and number of replicas."""
    result: Summary = {}
    for replicas in (8, 4):
        for partition in PARTITIONS:
            cases = [Case(system, partition, replicas) for system in SCORES]
            if not all(map(runs.by_seed, cases)):
                continue
            probe, loss = cases
            entry: Summary = {"probe less train_loss": {"accuracy": runs.less(probe, loss)}}
            for name, measure in ENDS.items():
                entry["probe less train_loss"][f"end, {name}"] = runs.less(probe, loss, measure)
            for score, case in zip(("probe", "train_loss"), cases, strict=True):
                ends = {f"end, {name}": runs.mean(case, m) for name, m in ENDS.items()}
                entry[score] = {"accuracy": runs.mean(case)} | ends
                entry[score]["leaders"] = summarise_leaders(runs, case)
            result[f"{replicas} replicas, {partition}"] = entry
    return result


def compare_cases(runs: Runs, case: Case, other: Case) -> Summary:
    """Return a case's result and its gain over another case and over equally frequent averaging."""
    period = case.system.partition(", every ")[2]
    same = replace(other, system=f"averaging, every {period}") if period else other
    return {
        "accuracy": runs.mean(case),
        "less averaging": runs.less(case, other),
        "less averaging as often": runs.less(case, same),
    }


def systems(runs: Runs) -> Summary:
    """Compare every system at every learning rate with averaging at the same and at its best."""
    best = {}
    for system in SYSTEMS:
        means = {lr: runs.mean(Case(system, lr=lr))["mean"] for lr in LRS}
        best[system] = max(LRS, key=lambda lr: means[lr] or 0.0)
    result: Summary = {}
    for system, lr_best in best.items():
        at = {
            f"lr {lr}": compare_cases(runs, Case(system, lr=lr), Case("averaging", lr=lr))
            for lr in LRS
        }
        both = (Case(system, lr=lr_best), Case("averaging", lr=best["averaging"]))
        result[system] = at | {"best lr": lr_best, "at the best of each": runs.less(*both)}
    return result


def summarise(lines: Sequence[Line]) -> Summary:
    """The whole record. Lines of other cases than today's are left out."""
    today = {case for part in PARTS.values() for case in part}
    lines = [line for line in lines if replace(case_of(line), seed=0) in today]
    runs = Runs(lines)

    def compared(plain: Case) -> Summary:
        names = [*SYSTEMS, *TRIES, *MORE]
        entries = {name: compare_cases(runs, replace(plain, system=name), plain) for name in names}
        return {name: entry for name, entry in entries.items() if entry["accuracy"]["seeds"]}

    plain = Case("averaging")
    return {
        "machine": describe_machine(),
        "trainings": len(lines),
        "cpu_s": round(sum(line.get("cpu_s", 0.0) for line in lines)),
        "configurations": {system: Case(system).tree() for system in ALL},
        "elections": elections(runs),
        "systems": systems(runs),
        "compared": compared(plain),
        "one pass": compared(replace(plain, length="one pass")),
        "shard": compared(replace(plain, partition="shard")),
        "four replicas": compared(replace(plain, replicas=4)),
        "knobs": {system: runs.mean(Case(system)) for system in LEADERS},
        "runs": [{k: v for k, v in line.items() if k != "configuration"} for line in lines],
    }


def format_interval(result: Summary) -> str:
    """Format a mean with its confidence interval."""
    if not result["seeds"]:
        return ""
    if len(result["seeds"]) < 3:  # an interval would say nothing
        return f"{result['mean']:.1f} (seeds: {len(result['seeds'])})"
    return f"{result['mean']:.1f} ± {result['half_95']:.1f}"


def table(record: Summary) -> str:
    """The documentation's tables."""
    rows = [
        "| | score | average | at the end: average | leader | replicas | most frequent leader |"
    ]
    rows += ["|---|---|---|---|---|---|---|"]
    for name, entry in record["elections"].items():
        for score in ("probe", "train_loss", "probe less train_loss"):
            cells = [
                format_interval(result) for key, result in entry[score].items() if key != "leaders"
            ][:4]
            leads = entry[score].get("leaders", {})
            share = f"{leads['share_of_the_most_frequent']:.0%}" if leads else ""
            rows.append(f"| {name} | {score} | {' | '.join(cells)} | {share} |")
    steps = " | ".join(f"lr {lr}" for lr in LRS)
    rows += ["", f"| | {steps} | less averaging at lr 0.03 | at the best of each |"]
    rows += ["|---|" + "---|" * (len(LRS) + 2)]
    for system, entry in record["systems"].items():
        cells = [format_interval(entry[f"lr {lr}"]["accuracy"]) for lr in LRS]
        cells += [
            format_interval(entry["lr 0.03"]["less averaging"]),
            format_interval(entry["at the best of each"]),
        ]
        rows.append(f"| {system} | {' | '.join(cells)} |")
    for part in ("compared", "one pass", "shard", "four replicas"):
        rows += ["", f"| {part} | accuracy | less averaging | as often |", "|---|---|---|---|"]
        for system, entry in record[part].items():
            rows.append(f"| {system} | {' | '.join(map(format_interval, entry.values()))} |")
    rows += [
        "",
        "| | " + " | ".join(f"every {every}" for every in PERIODS) + " |",
        "|---|---|---|---|",
    ]
    for score in ("probe", "train_loss"):
        for pull in PULLS:
            names = [f"{score}, pull {pull}, every {every}" for every in PERIODS]
            cells = [
                format_interval(record["knobs"][n]) if n in record["knobs"] else "" for n in names
            ]
            rows.append(f"| {score}, pull {pull} | {' | '.join(cells)} |")
    return "\n".join(rows)


def draw(results: Path) -> Figure:
    """Plot accuracy on non-IID data by leader score, synchronization method, pull and period."""
    record = read_results(results / "non_iid.json")
    title = "Fashion-MNIST, 8 replicas: accuracy of the averaged model (small dots: seeds)"
    figure, (data, rules, knobs) = create_panels(1, 3, (11, 4), title)
    partitions = [p for p in ("iid", "dirichlet") if f"8 replicas, {p}" in record["elections"]]
    for score, color, aside in (("probe", BLUE, -0.08), ("train_loss", RED, 0.08)):
        result = [record["elections"][f"8 replicas, {p}"][score]["accuracy"] for p in partitions]
        places = [place + aside for place in range(len(result))]
        means_of(data, places, result, color=color, linestyle="none", label=score)
    names = {"iid": "IID", "dirichlet": "Dirichlet(0.1)"}
    data.set_xticks(range(len(partitions)), [names[p] for p in partitions])
    data.set_xlabel("data partition")
    data.set_xlim(-0.5, len(partitions) - 0.5)
    data.set_title("Leader SGD, pull 0.5, every 16 steps", fontsize=10)
    beside = record["compared"]
    shown = [name for name in beside if len(beside[name]["accuracy"]["seeds"]) > 2]
    shown = [name for name in shown if not name.startswith("averaging")][::-1]
    for place, name in enumerate(shown):
        extra = beside[name]["less averaging as often"]
        color = BLUE if name.startswith("FedAWARE") else BLACK
        rules.errorbar(extra["mean"], place, xerr=extra["half_95"], fmt="o", color=color)
        rules.plot(extra["each"], [place] * len(extra["each"]), ".", color=GREY, markersize=4)
    rules.set_yticks(range(len(shown)), shown, fontsize=8)
    rules.axvline(0, color=RED, linewidth=1)
    rules.set_title("Difference from model averaging", fontsize=10)
    rules.set_xlabel("percentage points, with 95 % interval")
    periods = [4, 16, 64]
    lines = {f"probe, pull {pull}": (BLUE, s) for pull, s in ((0.1, ":"), (0.5, "--"), (1.0, "-"))}
    for name, (color, style) in (lines | {"train_loss, pull 0.5": (RED, "--")}).items():
        result = [record["knobs"][f"{name}, every {every}"] for every in periods]
        means_of(knobs, periods, result, color=color, linestyle=style, label=name)
    knobs.set_xscale("log", base=2)
    knobs.set_xticks(periods, [str(every) for every in periods])
    knobs.set_xlabel("steps between leader elections")
    knobs.set_title("Leader SGD, Dirichlet(0.1)", fontsize=10)
    knobs.set_ylim(top=84)  # room for the legend
    for panel in (data, knobs):
        panel.set_ylabel("validation accuracy (%)")
        panel.legend(fontsize=7, frameon=False, handlelength=4)
    return figure


def means_of(
    panel: Axes, places: Sequence[float], result: Sequence[dict[str, Any]], **how: Any
) -> None:
    """Means over the seeds that all have, and every seed as a dot."""
    fewest = min(len(f["each"]) for f in result)
    by_seed = [f["each"][:fewest] for f in result]
    panel.plot(places, [statistics.fmean(e) for e in by_seed], marker="o", linewidth=1.2, **how)
    for place, values in zip(places, by_seed, strict=True):
        panel.plot([place] * len(values), values, ".", color=how["color"], alpha=0.4)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    record = summarise(Log(args.log).lines())
    if args.out:
        args.out.write_text(json.dumps(record, indent=1) + "\n")
    print(table(record))


if __name__ == "__main__":
    main()
