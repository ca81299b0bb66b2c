"""Compare configs/full.toml with dense training and with its peers, by the number of nodes.

    python -m benchmarks.convergence.four_methods train full --nodes 16 --seeds 11 12 13
    python -m benchmarks.convergence.four_methods table

`train` simulates nodes of one rank as threads, and leaves out Horovod, which would be idle.
`full_times.py` times the file on virtual nodes.
"""

from __future__ import annotations

import argparse
import math
from collections import defaultdict
from pathlib import Path
from statistics import mean
from typing import TYPE_CHECKING

from benchmarks import figures
from benchmarks.convergence import whole_runs
from benchmarks.convergence.whole_runs import NODES, ROOT, Result

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOG = ROOT / "benchmarks/results/four_methods.jsonl"
_FIXED_BATCH = ['batch={kind="fixed", batch_global=128, measure="off"}']
DENSE = [*_FIXED_BATCH, "topology.groups=node", 'exchange={kind="dense", dense_backend="mpi"}']
VARIANTS = {
    "full": [],
    "full-leader": [],
    "dense": DENSE,
    "flat": ["topology.groups=node"],
    "powersgd": ['exchange={kind="powersgd", matrix_rank=4}'],
}
"""The keys in which each variant differs from its file."""
SEEDS = (11, 12, 13)
"""The seeds of the reported runs, on which nothing is tuned."""


def train(variant: str, settings: list[str], seed: int, nodes: int) -> Result:
    """Train a variant on simulated nodes."""
    example = variant if variant == "full-leader" else "full"
    backend = [] if variant == "powersgd" else ["exchange.dense_backend=mpi"]
    keys = [*VARIANTS[variant], *backend, *settings]
    return whole_runs.train_to_end(whole_runs.load_example(example, keys, seed), nodes)


def read_latest_runs(log: Path) -> list[Result]:
    """Return the last stored run of each variant, setting, number of nodes and seed."""
    runs = whole_runs.read_results(log)
    return list({(r["variant"], *r["settings"], r["nodes"], r["seed"]): r for r in runs}.values())


def print_table() -> None:
    """Print the means of the stored trainings."""
    cases = defaultdict(list)
    for run in read_latest_runs(LOG):
        purpose = "result:" if run["seed"] in SEEDS else "tuning:"
        nodes = [] if run["variant"] == "dense" else [f"on {run['nodes']} nodes"]
        cases[" ".join([purpose, run["variant"], *nodes, *run["settings"]])].append(run)
    for case, runs in cases.items():
        seeds = ", ".join(f"{run['seed']}: {run['accuracy']:.2%}" for run in runs)
        accuracy = mean(run["accuracy"] for run in runs)
        steps = mean(run["steps"] for run in runs)
        traffic = [run["mb_between_nodes"] for run in runs if run["mb_between_nodes"]]
        megabytes = mean(traffic or [math.nan])  # a run on one node sends nothing
        print(f"{case} | {accuracy:.2%} ({seeds}) | {steps:.0f} steps | {megabytes:.0f} MB")


def draw(results: Path) -> Figure:
    """Plot each reported seed's accuracy against its share of dense training's traffic."""
    runs = read_latest_runs(results / LOG.name)
    runs = [run for run in runs if run["seed"] in SEEDS and not run["settings"]]
    # Dense training computes the same on any number of nodes, and its traffic grows as nodes - 1.
    dense = [run for run in runs if run["variant"] == "dense"]
    dense_mb = mean(run["mb_between_nodes"] for run in dense if run["nodes"] == NODES)

    title = "A CNN on Fashion-MNIST, with a point for each seed"
    figure, (panel,) = figures.create_panels(1, 1, (7.0, 3.2), title)
    accuracies = [100 * run["accuracy"] for run in dense]
    panel.plot([100] * len(dense), accuracies, "s", color=figures.BLACK, label="Dense training")
    for name, variant, nodes, marker, color in (
        ("PowerSGD", "powersgd", 4, "x", figures.RED),
        ("full.toml", "full", 4, "o", figures.BLUE),
        ("full.toml", "full", 16, "^", figures.BLUE),
        ("full.toml", "full", 64, "D", figures.BLUE),
    ):
        seeds = [run for run in runs if run["variant"] == variant and run["nodes"] == nodes]
        baseline_mb = dense_mb * (nodes - 1) / (NODES - 1)
        traffic = [100 * run["mb_between_nodes"] / baseline_mb for run in seeds]
        accuracies = [100 * run["accuracy"] for run in seeds]
        label = f"{name}, {nodes} nodes"
        panel.plot(traffic, accuracies, marker, color=color, fillstyle="none", label=label)
    panel.set(xscale="log", xlabel="Traffic between nodes, as a share of dense training's")
    panel.set(ylabel="Test accuracy, %")
    ticks = [1, 2, 5, 10, 20, 50, 100]
    panel.set_xticks(ticks, [f"{tick}%" for tick in ticks])
    panel.legend(frameon=False, loc="lower right")
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    training = commands.add_parser("train")
    training.add_argument("variants", nargs="+", choices=VARIANTS)
    training.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    training.add_argument("--set", action="append", default=[], dest="settings")
    training.add_argument("--nodes", type=int, default=NODES, help="1 speeds up a dense run")
    args = parser.parse_args()

    if args.command == "table":
        print_table()
    else:
        for variant in args.variants:
            for seed in args.seeds:
                case = {"variant": variant, "settings": args.settings, "seed": seed}
                case["nodes"] = args.nodes
                whole_runs.store_result(LOG, case | train(**case))


if __name__ == "__main__":
    main()
