"""Compare configs/full.toml with dense training and with its peers, by the number of nodes.

    python -m benchmarks.convergence.four_methods train full --nodes 16 --seeds 11 12 13
    python -m benchmarks.convergence.four_methods time full ddp-powersgd --uplink 27mbit --batch 320
    python -m benchmarks.convergence.four_methods table

`train` simulates nodes of one rank as threads, and leaves out Horovod, which would be idle. `time`
runs whole trainings on eight virtual nodes on two switches, and needs root. Its time is the sum of
the steps, without the start-up and the evaluation. Its peers use the fixed batch size of `--batch`.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections import defaultdict
from pathlib import Path
from statistics import mean
from typing import TYPE_CHECKING

from benchmarks import figures
from benchmarks.convergence import whole_runs
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.convergence.whole_runs import NODES, ROOT, Result
from benchmarks.machine import describe_machine
from hpctrain.config.toml_write import config_to_toml
from hpctrain.runs.metrics.run_totals import TIME_FIELDS
from tests.cluster.cluster import Cluster
from tests.support.recorded import lines

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOG = ROOT / "benchmarks/results/four_methods.jsonl"
TIMES_LOG = ROOT / "benchmarks/results/four_methods_times.jsonl"
_FIXED_BATCH = ['batch={kind="fixed", batch_global=128, measure="off"}']
DENSE = [*_FIXED_BATCH, "topology.groups=node", 'exchange={kind="dense", dense_backend="mpi"}']
VARIANTS = {
    "full": [],
    "full-leader": [],
    "dense": DENSE,
    "flat": ["topology.groups=node"],
    "powersgd": ['exchange={kind="powersgd", matrix_rank=4}'],
    "horovod": [*DENSE, "exchange.dense_backend=horovod", "exchange.wire_dtype=float16"],
    "ddp-powersgd": DENSE,
}
"""The keys in which each variant differs from its file."""
SEEDS = (11, 12, 13)
"""The seeds of the reported runs, on which nothing is tuned."""
PEERS = ("horovod", "ddp-powersgd")
_TIMED_NODES = 8
_POWERSGD_RANK = 4
_TRAINING_IMAGES = 60_000


def train(variant: str, settings: list[str], seed: int, nodes: int) -> Result:
    """Train a variant on simulated nodes."""
    example = variant if variant == "full-leader" else "full"
    backend = [] if variant == "powersgd" else ["exchange.dense_backend=mpi"]
    keys = [*VARIANTS[variant], *backend, *settings]
    return whole_runs.train_to_end(whole_runs.load_example(example, keys, seed), nodes)


def time_run(cluster: Cluster, folder: Path, variant: str, keys: list[str], seed: int) -> Result:
    """Train a variant on the virtual nodes, in a new folder that they share."""
    run = whole_runs.load_example("full", keys, seed).run
    config = folder / "config.toml"
    out = folder / "out"
    command = ["hpctrain", "train"]
    if variant == "ddp-powersgd":
        # The peer's loop counts steps.
        steps = int(run.train.epochs) * math.ceil(_TRAINING_IMAGES / run.batch.batch_global)
        run = whole_runs.load_example("full", [*keys, f"train={{steps={steps}}}"], seed).run
        command = ["benchmarks.convergence.peers.ddp_peer", "--powersgd", str(_POWERSGD_RANK)]
        command += ["--address", cluster.plan.address("node1")]
    folder.mkdir()
    config.write_text(config_to_toml(run))

    environment = ["env", f"PYTHONPATH={ROOT}", "OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=eth0"]
    command = [*environment, sys.executable, "-m", *command, str(config), "--out", str(out)]
    cluster.run(command, ranks=_TIMED_NODES, per_node=1, timeout_s=1200)

    if variant == "ddp-powersgd":
        record = json.loads(out.read_text())
        steps, loss, accuracy = record["curve"][-1]
        return {"loss": loss, "accuracy": accuracy, "steps": steps, "step_s": sum(record["step_s"])}
    totals = lines(out, "totals")[-1]
    return whole_runs.read_run(out) | {name: totals[name] for name in TIME_FIELDS}


def time_variants(args: argparse.Namespace) -> None:
    """Time the variants in turns on one cluster, and store each run."""
    with start_cluster(
        _TIMED_NODES, rate="1gbit", switches=2, uplink=args.uplink, measure=False
    ) as (cluster, home):
        for seed in args.seeds:
            for variant in args.variants:
                settings = [f"batch.batch_global={args.batch}"] if variant in PEERS else []
                # Without SLURM, "auto" does not know the switches.
                keys = ["topology.groups=nodes:4", *VARIANTS[variant], *settings]
                result = time_run(cluster, home / f"{variant}-{seed}", variant, keys, seed)
                case = {"variant": variant, "settings": settings, "seed": seed}
                case["uplink"] = args.uplink
                case["cpu"] = describe_machine()["cpu"]
                whole_runs.store_result(TIMES_LOG, case | result)


def print_tables() -> None:
    """Print the means of the stored trainings, and each stored timing."""
    cases = defaultdict(list)
    for run in whole_runs.read_results(LOG):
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
    for run in whole_runs.read_results(TIMES_LOG):
        times = ", ".join(f"{name} {run[name]:.1f}" for name in TIME_FIELDS if name in run)
        print(f"{run['uplink']} | {run['variant']} | {run['accuracy']:.2%} | {times}")


def draw(results: Path) -> Figure:
    """Draw the accuracy beside the traffic, as means of the reported seeds."""
    runs = whole_runs.read_results(results / LOG.name)
    runs = [run for run in runs if run["seed"] in SEEDS and not run["settings"]]

    def mean_of(field: str, variant: str, nodes: int) -> float:
        found = [run for run in runs if run["variant"] == variant and run["nodes"] == nodes]
        return float(mean(run[field] for run in found))

    def format_share(percent: float) -> str:
        return "100%" if percent == 100 else f"{percent:.1f}% (1/{100 / percent:.0f})"

    # Dense training computes the same on any number of nodes, and its traffic grows as nodes - 1.
    dense_accuracy = mean(run["accuracy"] for run in runs if run["variant"] == "dense")
    dense_mb_per_added_node = mean_of("mb_between_nodes", "dense", NODES) / (NODES - 1)
    accuracy = {"Dense training": [100 * dense_accuracy]}
    traffic = {"Dense training": [100.0]}
    for name, variant, nodes in (
        ("PowerSGD", "powersgd", 4),
        ("full.toml", "full", 4),
        ("full.toml", "full", 16),
        ("full.toml", "full", 64),
    ):
        label = f"{name}, {nodes} nodes"
        dense_mb = dense_mb_per_added_node * (nodes - 1)
        accuracy[label] = [100 * mean_of("accuracy", variant, nodes)]
        traffic[label] = [100 * mean_of("mb_between_nodes", variant, nodes) / dense_mb]

    title = "A CNN on Fashion-MNIST, on simulated nodes"
    figure, (left, right) = figures.create_panels(1, 2, (7.5, 2.6), title, sharey=True)
    figures.draw_bars(left, accuracy, "{:.2f}%".format, labels={}, highlight="full")
    figures.draw_bars(right, traffic, format_share, labels={}, highlight="full")
    left.set(xlabel="Test accuracy, %", xticks=range(0, 101, 25))
    right.set(xlabel="Traffic between nodes, % of dense training's", xticks=range(0, 101, 25))
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    training = commands.add_parser("train")
    training.add_argument("variants", nargs="+", choices=[v for v in VARIANTS if v not in PEERS])
    training.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    training.add_argument("--set", action="append", default=[], dest="settings")
    training.add_argument("--nodes", type=int, default=NODES, help="1 speeds up a dense run")
    timing = commands.add_parser("time")
    timing.add_argument("variants", nargs="+", choices=["full", "flat", *PEERS])
    timing.add_argument("--seeds", nargs="+", type=int, default=[11])
    timing.add_argument("--uplink", required=True, help="between the switches, such as 27mbit")
    timing.add_argument("--batch", type=int, required=True, help="the peers' global batch size")
    args = parser.parse_args()

    if args.command == "table":
        print_tables()
    elif args.command == "time":
        time_variants(args)
    else:
        for variant in args.variants:
            for seed in args.seeds:
                case = {"variant": variant, "settings": args.settings, "seed": seed}
                case["nodes"] = args.nodes
                whole_runs.store_result(LOG, case | train(**case))


if __name__ == "__main__":
    main()
