"""Time configs/full.toml on four virtual nodes of two ranks, beside Horovod and PowerSGD.

    python -m benchmarks.convergence.full_times run horovod horovod16 --rate 100mbit --steps 40
    python -m benchmarks.convergence.full_times run hpctrain powersgd horovod16 --rate 100mbit
    python -m benchmarks.convergence.full_times table

The first command finds the faster of Horovod's two formats. `run` needs root, an idle machine, and
Fashion-MNIST in $HPCTRAIN_DATA. The methods alternate on one cluster. A run's time is the sum of
its steps. The whole job, with the start-up, the final evaluation and our checkpoint, is timed too.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from pathlib import Path
from statistics import mean, median

from benchmarks.convergence import whole_runs
from benchmarks.convergence.four_methods import SEEDS
from benchmarks.convergence.peers import launch
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.convergence.whole_runs import NODES, ROOT, Result
from benchmarks.faults.harness.results_file import markdown_table
from benchmarks.figures import format_rate
from benchmarks.machine import describe_machine
from hpctrain.config.toml_write import config_to_toml
from hpctrain.runs.metrics.run_totals import TIME_FIELDS
from tests.support.recorded import lines

LOG = ROOT / "benchmarks/results/full_times.jsonl"
RATES = ("1gbit", "100mbit")
RANKS_PER_NODE = 2
PEER_BATCH = 320
"""The largest fixed batch at which dense training was as accurate as full.toml; 384 was not."""
_TRAINING_IMAGES = 60_000


def config_text(method: str, seed: int, steps: int | None) -> str:
    """Return full.toml with a seed, and with a fixed batch size for a peer."""
    settings = []
    if method != "hpctrain":
        epochs = whole_runs.load_example("full", [], seed).run.train.epochs
        steps = steps or int(epochs) * math.ceil(_TRAINING_IMAGES / PEER_BATCH)
        settings.append(f'batch={{kind="fixed", batch_global={PEER_BATCH}}}')
    if steps:
        settings.append(f"train={{steps={steps}}}")
    return config_to_toml(whole_runs.load_example("full", settings, seed).run)


def read_result(out: Path) -> Result:
    """Return the accuracy and the times from a peer's result file, or from a run folder."""
    if out.is_file():
        return dict(json.loads(out.read_text()))
    totals = lines(out, "totals")[-1]
    return whole_runs.read_run(out) | {name: totals[name] for name in TIME_FIELDS}


def time_methods(args: argparse.Namespace) -> None:
    """Run each method with each seed, and store the results."""
    setup = {"rate": args.rate, "is_whole": not args.steps, "cpu": describe_machine()["cpu"]}
    seeds = args.seeds[:1] if args.steps else args.seeds
    with start_cluster(NODES, rate=args.rate) as (cluster, home):
        for seed in seeds:
            for method in args.methods:
                folder = home / f"{method}-{seed}"
                folder.mkdir()
                config = config_text(method, seed, args.steps)
                began_s = time.perf_counter()
                launch.run_job(cluster, folder, method, config, RANKS_PER_NODE)
                case = {"method": method, "seed": seed, "job_s": time.perf_counter() - began_s}
                whole_runs.store_result(LOG, case | setup | read_result(folder / launch.OUT))


def read_whole_runs(rate: str) -> dict[str, list[Result]]:
    """Return each method's last whole run of every seed at a link rate, with the newest commit."""
    whole = [run for run in whole_runs.read_results(LOG) if run["is_whole"] and run["rate"] == rate]
    by_method: dict[str, dict[int, Result]] = {method: {} for method in launch.LABELS}
    for run in whole:
        if run["commit"] == whole[-1]["commit"]:
            by_method[run["method"]][run["seed"]] = run
    return {method: list(runs.values()) for method, runs in by_method.items() if runs}


def format_table() -> str:
    """Return the manual's table, with the median times and the mean accuracy of the seeds."""
    rows = []
    for rate in RATES:
        for method, runs in read_whole_runs(rate).items():
            seconds = [run["step_s"] for run in runs]
            training = f"{median(seconds):.0f} s"
            if len(runs) > 1:
                training += f" ({min(seconds):.0f} to {max(seconds):.0f})"
            job = f"{median(run['job_s'] for run in runs):.0f} s"
            accuracy = f"{mean(run['accuracy'] for run in runs):.2%}"
            rows.append([format_rate(rate), launch.LABELS[method], training, job, accuracy])
    return markdown_table(["Links", "Method", "Training", "The whole job", "Accuracy"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    run = commands.add_parser("run")
    run.add_argument("methods", nargs="+", choices=launch.LABELS)
    run.add_argument("--rate", required=True, choices=RATES)
    run.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    run.add_argument("--steps", type=int, help="time only this many steps, with the first seed")
    args = parser.parse_args()
    if args.command == "run":
        if args.steps and "hpctrain" in args.methods:
            parser.error("--steps is for the peers, because full.toml counts its length in epochs")
        time_methods(args)
    print(format_table())


if __name__ == "__main__":
    main()
