"""Time fine-tunings of distilgpt2 on two virtual nodes with 1 Gbit/s, beside two peers.

    python -m benchmarks.convergence.distilgpt2 tune 1e-4 2e-4 4e-4
    python -m benchmarks.convergence.distilgpt2 train horovod16 hpctrain powersgd --seed 11
    python -m benchmarks.convergence.distilgpt2 train horovod16 hpctrain --seed 12 --until-target
    python -m benchmarks.convergence.distilgpt2 train hpctrain earlier --earlier CHECKOUT
    python -m benchmarks.convergence.distilgpt2 table

All methods train configs/shakespeare-distilgpt2-topk.toml, but the clock takes the place of its
number of steps.

`tune` tries learning rates of dense training in one process. `train` gives each method the same
time, and needs root and an idle core for each node. The target is Horovod's final loss with the
same seed. `benchmarks.speed.real_model_step` shows that float16 is Horovod's faster format. The
method `earlier` is the hpctrain of another checkout, which the nodes see only outside /tmp. All
commands need `transformers`, and `hpctrain data tinyshakespeare` in $HPCTRAIN_DATA.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

import numpy as np
import torch

from benchmarks import figures
from benchmarks.convergence import distilgpt2_job
from benchmarks.convergence.peers import launch
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.convergence.whole_runs import ROOT, Result, read_results, store_result
from benchmarks.faults.harness.results_file import markdown_table
from benchmarks.speed.harness import train_command
from benchmarks.speed.real_model_step import VARIABLES
from hpctrain.builders.data import load_datasets
from hpctrain.config.loader import load_config
from hpctrain.config.toml_write import config_to_toml
from hpctrain.data.spec import DataSets
from hpctrain.transport.threads import run_threads
from tests.cluster.cluster import Cluster, ClusterError

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOG = ROOT / "benchmarks/results/distilgpt2.jsonl"
NODES = 2
TUNING_STEPS = 150
BUDGET_S = 465
HELD_OUT_WINDOWS = 32
SEEDS = (11, 12, 13)
BASELINE = "horovod16"
EARLIER = "earlier"
LABELS = launch.LABELS | {EARLIER: "hpctrain 0.12.0"}

Runs = dict[str, dict[int, Result]]
"""Results by method and seed."""


def load_data() -> DataSets:
    """Return the example's windows of tokens."""
    run = load_config(distilgpt2_job.EXAMPLE).run
    return run_threads(1, lambda comm: load_datasets(run.data, comm, run.seed))[0]


def draw_held_out(data: DataSets) -> list[torch.Tensor]:
    """Return the (windows, tokens) inputs and targets of evenly spaced validation windows."""
    indices = np.linspace(0, len(data.test) - 1, HELD_OUT_WINDOWS).astype(np.int64)
    return list(data.test.batch(indices, epoch=0))


def try_learning_rate(rate: float) -> None:
    """Fine-tune without compression on the batches of all nodes, and store the held-out loss."""
    data = load_data()
    order = np.random.default_rng(1).permutation(len(data.train))
    model = distilgpt2_job.load_model()
    optimizer = torch.optim.AdamW(model.parameters(), rate, fused=True)
    for step in range(TUNING_STEPS):
        batch = data.train.batch(order[step * NODES : (step + 1) * NODES], epoch=0)
        optimizer.param_groups[0]["lr"] = rate * distilgpt2_job.lr_factor(step / TUNING_STEPS)
        optimizer.zero_grad()
        distilgpt2_job.window_losses(model, *batch).mean().backward()
        optimizer.step()
    loss = float(distilgpt2_job.evaluate(model, *draw_held_out(data)))
    store_result(LOG, {"method": "tuning", "rate": rate, "curve": [[TUNING_STEPS, None, loss]]})


def list_settings(seed: int, budget_s: float, end_loss: float) -> list[str]:
    """Return the changes to the example: a clock that sets the learning rate and ends the job."""
    job = distilgpt2_job.__name__
    args = f"budget_s={budget_s}, end_loss={end_loss}"
    return [
        f"seed={seed}",
        f'model={{kind="{job}:TimedFineTuning", args={{{args}}}}}',
        f'lr.schedule="{job}:follow_clock"',
        "lr.warmup_epochs=0.0",  # the schedule includes the warm-up
        "train.steps=100000",
        "evaluate.every_epochs=0.0",
    ]


def run_method(
    cluster: Cluster, folder: Path, method: str, settings: Sequence[str], earlier: Path | None
) -> None:
    """Train the example with these settings. `earlier` is the checkout of that method."""
    example = distilgpt2_job.EXAMPLE
    if method not in ("hpctrain", EARLIER):
        config = config_to_toml(load_config(example, settings).run)
        launch.run_job(cluster, folder, method, config, per_node=1)
        return
    # A resolved copy would name the density, and top-k would then choose no defaults.
    checkout = earlier if earlier and method == EARLIER else ROOT
    variables = [*VARIABLES, f"MASTER_ADDR={cluster.plan.address('node1')}"]
    command = ["env", *variables, f"PYTHONPATH={checkout}"]
    command += train_command(example, launch.OUT, settings)
    print(cluster.run(command, ranks=NODES, per_node=1, timeout_s=1200, cwd=folder))


def fine_tune(
    methods: Sequence[str],
    seed: int,
    until_target: bool,
    budget_s: float = BUDGET_S,
    earlier: Path | None = None,
) -> None:
    """Run one job for each method, and store its result.

    `until_target` ends the other methods' jobs at the target, with an unchanged schedule.
    """
    distilgpt2_job.load_model()  # the nodes read it from the cache
    held_out = draw_held_out(load_data())
    with start_cluster(NODES, rate="1gbit") as (cluster, home):
        for method in methods:
            folder = home / method
            folder.mkdir()
            torch.save(held_out, folder / distilgpt2_job.HELD_OUT_FILE)
            result_file = folder / distilgpt2_job.RESULT_FILE
            ends_early = until_target and method != BASELINE
            end_loss = last_target_loss(seed) if ends_early else 0.0
            settings = list_settings(seed, budget_s, end_loss)
            try:
                run_method(cluster, folder, method, settings, earlier)
            except ClusterError:  # to mpirun, an exit in the middle of a step is a failure
                if not result_file.exists():
                    raise
            store_result(
                LOG, {"method": method, "seed": seed} | json.loads(result_file.read_text())
            )


def read_fine_tunings(log: Path = LOG) -> Runs:
    """Return each method's and seed's last fine-tuning, at the newest commit with both peers."""
    runs: Runs = {method: {} for method in LABELS}
    results = [result for result in read_results(log) if "seed" in result]
    commit = [result["commit"] for result in results if result["method"] == "powersgd"][-1]
    for result in results:
        if result["commit"] == commit:
            runs[result["method"]][result["seed"]] = result
    return {method: by_seed for method, by_seed in runs.items() if by_seed}


def target_loss(runs: Runs, seed: int) -> float:
    """Return Horovod's final loss."""
    return float(runs[BASELINE][seed]["curve"][-1][2])


def last_target_loss(seed: int) -> float:
    """Return the final loss of Horovod's last fine-tuning with this seed."""
    runs = [r for r in read_results(LOG) if r["method"] == BASELINE and r.get("seed") == seed]
    return target_loss({BASELINE: {seed: runs[-1]}}, seed)


def seconds_to_loss(run: Result, target: float) -> float | None:
    """Return when a run's loss first reaches the target, interpolated between evaluations."""
    for (_, before_s, before), (_, after_s, after) in pairwise(run["curve"]):
        if after <= target:
            return float(before_s + (after_s - before_s) * (before - target) / (before - after))
    return None


def seconds_to_target(runs: Runs, method: str) -> list[float | None]:
    """Return when each seed of a method first reaches that seed's target."""
    return [seconds_to_loss(run, target_loss(runs, seed)) for seed, run in runs[method].items()]


def format_seconds(seconds: Sequence[float | None], digits: int = 0) -> str:
    """Return the median of the seeds' seconds with their range."""
    known = [value for value in seconds if value is not None]
    if len(known) < len(seconds):
        return "not reached"
    text = f"{median(known):.{digits}f} s"
    if len(known) > 1:
        text += f" ({min(known):.{digits}f} to {max(known):.{digits}f})"
    return text


def format_table() -> str:
    """Return the manual's table."""
    runs = read_fine_tunings()
    rows = []
    for method, by_seed in runs.items():
        setup = format_seconds([run["setup_s"] for run in by_seed.values()], digits=1)
        step = format_seconds([median(run["step_s"]) for run in by_seed.values()], digits=2)
        reached = format_seconds(seconds_to_target(runs, method))
        _, end_s, loss = by_seed[SEEDS[0]]["curve"][-1]
        final_loss = f"{loss:.3f}" if end_s >= BUDGET_S else "ended at the target"
        rows.append([LABELS[method], str(len(by_seed)), setup, step, reached, final_loss])
    header = ["Method", "Seeds", "Set-up", "A step", "Time to Horovod's final loss"]
    return markdown_table([*header, f"Final loss of seed {SEEDS[0]}"], rows)


def draw(results: Path) -> Figure:
    """Plot each method's held-out loss against the measured seconds, for the first seed."""
    runs = read_fine_tunings(results / LOG.name)
    title = "Fine-tuning distilgpt2 on two nodes at 1 Gbit/s"
    figure, (panel,) = figures.create_panels(1, 1, (7.0, 3.2), title)
    colors = {"hpctrain": figures.BLUE, "powersgd": figures.RED}
    runs.pop(EARLIER, None)
    for method, by_seed in runs.items():
        _, seconds, losses = zip(*by_seed[SEEDS[0]]["curve"], strict=True)
        style = ".-" if method == "hpctrain" else ".--"
        color = colors.get(method, figures.BLACK)
        panel.plot(seconds, losses, style, color=color, label=LABELS[method])
    target = target_loss(runs, SEEDS[0])
    panel.axhline(target, color=figures.GREY, zorder=0, label="Horovod's final loss")
    panel.set(xlabel="Seconds of training", ylabel="Held-out loss")
    panel.legend(frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    train = commands.add_parser("train")
    train.add_argument("methods", nargs="+", choices=LABELS)
    train.add_argument("--seed", type=int, default=SEEDS[0])
    train.add_argument("--until-target", action="store_true", help="end at Horovod's final loss")
    train.add_argument("--earlier", type=Path, metavar="CHECKOUT", help="of release 0.12.0")
    commands.add_parser("tune").add_argument("rates", nargs="+", type=float)
    args = parser.parse_args()
    if args.command == "tune":
        for rate in args.rates:
            try_learning_rate(rate)
    elif args.command == "train":
        if (EARLIER in args.methods) != bool(args.earlier):
            parser.error("give the method `earlier` together with --earlier CHECKOUT")
        earlier = args.earlier and args.earlier.resolve()
        fine_tune(args.methods, args.seed, args.until_target, earlier=earlier)
    else:
        print(format_table())


if __name__ == "__main__":
    main()
