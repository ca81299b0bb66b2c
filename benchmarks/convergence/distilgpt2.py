"""Time fine-tunings of distilgpt2 on two virtual nodes with 1 Gbit/s, beside two peers.

    python -m benchmarks.convergence.distilgpt2 tune 1e-4 2e-4 4e-4
    python -m benchmarks.convergence.distilgpt2 train hpctrain powersgd horovod16
    python -m benchmarks.convergence.distilgpt2 table

All methods train configs/shakespeare-distilgpt2-topk.toml, but the clock takes the place of its
number of steps.

`tune` tries learning rates of dense training in one process. `train` gives each method the same
time, and needs root and an idle core for each node. `benchmarks.speed.real_model_step` shows which
of Horovod's two formats is faster. All commands need `transformers`, and
`hpctrain data tinyshakespeare` in $HPCTRAIN_DATA.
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
from hpctrain.config.loader import load_config
from hpctrain.config.toml_write import config_to_toml
from hpctrain.data.spec import DataSets
from hpctrain.transport.threads import run_threads
from tests.cluster.cluster import ClusterError

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOG = ROOT / "benchmarks/results/distilgpt2.jsonl"
NODES = 2
TUNING_STEPS = 150
BUDGET_S = 465
HELD_OUT_WINDOWS = 32


def load_data() -> DataSets:
    """Return the example's windows of tokens."""
    run = load_config(distilgpt2_job.EXAMPLE).run
    return run_threads(1, lambda comm: run.data.load(comm, run.seed))[0]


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


def config_text(budget_s: float) -> str:
    """Return the example, with a clock that sets the learning rate and ends the job."""
    job = distilgpt2_job.__name__
    settings = [
        f'model={{kind="{job}:TimedFineTuning", args={{budget_s={budget_s}}}}}',
        f'lr.schedule="{job}:follow_clock"',
        "lr.warmup_epochs=0.0",  # the schedule includes the warm-up
        "train.steps=100000",
        "evaluate.every_epochs=0.0",
    ]
    return config_to_toml(load_config(distilgpt2_job.EXAMPLE, settings).run)


def fine_tune(methods: Sequence[str], budget_s: float = BUDGET_S) -> None:
    """Run one job for each method, and store its result."""
    distilgpt2_job.load_model()  # the nodes read it from the cache
    held_out = draw_held_out(load_data())
    with start_cluster(NODES, rate="1gbit") as (cluster, home):
        for method in methods:
            folder = home / method
            folder.mkdir()
            torch.save(held_out, folder / distilgpt2_job.HELD_OUT_FILE)
            result_file = folder / distilgpt2_job.RESULT_FILE
            try:
                launch.run_job(cluster, folder, method, config_text(budget_s), per_node=1)
            except ClusterError:  # to mpirun, an exit in the middle of a step is a failure
                if not result_file.exists():
                    raise
            store_result(LOG, {"method": method} | json.loads(result_file.read_text()))


def read_fine_tunings(log: Path = LOG) -> dict[str, Result]:
    """Return the last fine-tuning of each method."""
    runs = {result["method"]: result for result in read_results(log)}
    return {method: runs[method] for method in launch.LABELS if method in runs}


def target_loss(runs: dict[str, Result]) -> float:
    """Return Horovod's final loss."""
    return float(min(run["curve"][-1][2] for method, run in runs.items() if "horovod" in method))


def seconds_to_loss(run: Result, target: float) -> float | None:
    """Return when a run's loss first reaches the target, interpolated between evaluations."""
    for (_, before_s, before), (_, after_s, after) in pairwise(run["curve"]):
        if after <= target:
            return float(before_s + (after_s - before_s) * (before - target) / (before - after))
    return None


def format_table() -> str:
    """Return the manual's table."""
    runs = read_fine_tunings()
    rows = []
    for method, run in runs.items():
        steps, _, loss = run["curve"][-1]
        step = f"{median(run['step_s']):.2f} s"
        seconds = seconds_to_loss(run, target_loss(runs))
        reached = f"{seconds:.0f} s" if seconds else "not reached"
        rows.append([launch.LABELS[method], step, str(steps), f"{loss:.3f}", reached])
    header = ["Method", "A step", "Steps", "Final loss", "Time to Horovod's final loss"]
    return markdown_table(header, rows)


def draw(results: Path) -> Figure:
    """Plot each method's held-out loss against the measured seconds."""
    runs = read_fine_tunings(results / LOG.name)
    title = "Fine-tuning distilgpt2 on two nodes at 1 Gbit/s"
    figure, (panel,) = figures.create_panels(1, 1, (7.0, 3.2), title)
    colors = {"hpctrain": figures.BLUE, "powersgd": figures.RED}
    for method, run in runs.items():
        _, seconds, losses = zip(*run["curve"], strict=True)
        style = ".-" if method == "hpctrain" else ".--"
        color = colors.get(method, figures.BLACK)
        panel.plot(seconds, losses, style, color=color, label=launch.LABELS[method])
    panel.axhline(target_loss(runs), color=figures.GREY, zorder=0, label="Horovod's final loss")
    panel.set(xlabel="Seconds of training", ylabel="Held-out loss")
    panel.legend(frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    commands.add_parser("train").add_argument("methods", nargs="+", choices=launch.LABELS)
    commands.add_parser("tune").add_argument("rates", nargs="+", type=float)
    args = parser.parse_args()
    if args.command == "tune":
        for rate in args.rates:
            try_learning_rate(rate)
    elif args.command == "train":
        fine_tune(args.methods)
    else:
        print(format_table())


if __name__ == "__main__":
    main()
