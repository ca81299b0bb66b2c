"""Time fine-tunings of distilgpt2 on two virtual nodes with 1 Gbit/s, beside two peers.

    python -m benchmarks.convergence.distilgpt2 tune 1e-4 2e-4 4e-4
    python -m benchmarks.convergence.distilgpt2 train hpctrain powersgd horovod16
    python -m benchmarks.convergence.distilgpt2 table

`tune` tries learning rates of dense training in one process. `train` gives each method the same
time, and needs root and an idle core for each node. `benchmarks.speed.real_model_step` shows which
of Horovod's two formats is faster. All commands need `transformers`, and
`hpctrain data tinyshakespeare` in $HPCTRAIN_DATA.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

import torch

from benchmarks import figures
from benchmarks.convergence import distilgpt2_job
from benchmarks.convergence.peers import launch
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.convergence.whole_runs import ROOT, Result, read_results, store_result
from benchmarks.faults.harness.results_file import markdown_table
from tests.cluster.cluster import ClusterError

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOG = ROOT / "benchmarks/results/distilgpt2.jsonl"
LEARNING_RATE = 3e-4
"""In `tune`, 2e-4 and 4e-4 were level, and 1e-4 was worse."""
NODES = 2
TUNING_STEPS = 150
BUDGET_S = 465
CONTEXT = 128
HELD_OUT_WINDOWS = 32


def draw_windows() -> tuple[torch.Tensor, torch.Tensor]:
    """Return shuffled (windows, CONTEXT) tokens to train on, and some of the text's last tenth."""
    from transformers import AutoTokenizer

    text = Path(os.environ["HPCTRAIN_DATA"], "text/tinyshakespeare.txt").read_text()
    tokens_N = torch.tensor(AutoTokenizer.from_pretrained(distilgpt2_job.MODEL).encode(text))
    windows_BT = tokens_N.unfold(0, CONTEXT, CONTEXT)
    order_B = torch.randperm(len(windows_BT), generator=torch.Generator().manual_seed(1))
    is_held_out_B = order_B >= 0.9 * len(windows_BT)
    shuffled_BT = windows_BT[order_B]
    return shuffled_BT[~is_held_out_B], shuffled_BT[is_held_out_B][:HELD_OUT_WINDOWS]


def try_learning_rate(rate: float) -> None:
    """Fine-tune without compression on the batches of all nodes, and store the held-out loss."""
    train_BT, held_out_BT = draw_windows()
    model = distilgpt2_job.load_model()
    optimizer = torch.optim.AdamW(model.parameters(), rate, fused=True)
    for step, batch_BT in enumerate(train_BT.split(NODES)[:TUNING_STEPS]):
        optimizer.param_groups[0]["lr"] = rate * distilgpt2_job.lr_factor(step / TUNING_STEPS)
        optimizer.zero_grad()
        model(batch_BT, labels=batch_BT).loss.backward()
        optimizer.step()
    curve = [[TUNING_STEPS, None, float(distilgpt2_job.evaluate(model, held_out_BT))]]
    store_result(LOG, {"method": "tuning", "rate": rate, "curve": curve})


def config_text(budget_s: float) -> str:
    """Return every method's configuration: the methods of full.toml, at a fixed batch size."""
    job = distilgpt2_job.__name__
    return f"""
data = {{kind="{job}:load_windows", task="own"}}
model = {{kind="{job}:TimedFineTuning", args={{budget_s={budget_s}}}}}
optimizer = {{kind="adamw", betas=[0.9, 0.999], weight_decay=0.01}}
lr = {{base={LEARNING_RATE}, schedule="{job}:follow_clock"}}
exchange = {{kind="topk", density=0.01, dense_backend="horovod"}}
topology = {{groups="auto"}}
batch = {{batch_global={NODES}, measure="on"}}
train = {{steps=100000}}  # the model ends the job
evaluate = {{every_epochs=0.0}}
"""


def fine_tune(methods: Sequence[str], budget_s: float = BUDGET_S) -> None:
    """Run one job for each method, and store its result."""
    distilgpt2_job.load_model()  # the nodes read it from the cache
    tokens = draw_windows()
    with start_cluster(NODES, rate="1gbit") as (cluster, home):
        for method in methods:
            folder = home / method
            folder.mkdir()
            torch.save(tokens, folder / distilgpt2_job.TOKENS_FILE)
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
