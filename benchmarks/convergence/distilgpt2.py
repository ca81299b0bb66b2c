"""Time fine-tunings of distilgpt2 on two virtual nodes with 1 Gbit/s, beside DDP and its hooks.

    python -m benchmarks.convergence.distilgpt2 tune 1e-4 2e-4 4e-4
    python -m benchmarks.convergence.distilgpt2 train ddp float16 powersgd topk int4
    python -m benchmarks.convergence.distilgpt2 steps alone topk plain
    python -m benchmarks.convergence.distilgpt2 table

`tune` tries learning rates of dense training in one process. `train` gives each method the same
time, and `steps` runs one turn of nine steps; both need root and an idle core for each node. All
need `transformers`, and `hpctrain data tinyshakespeare` in $HPCTRAIN_DATA.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

import torch

from benchmarks import figures
from benchmarks.convergence import distilgpt2_job
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.convergence.whole_runs import ROOT, Result, read_results, store_result
from benchmarks.faults.harness.results_file import markdown_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOG = ROOT / "benchmarks/results/distilgpt2.jsonl"
LABELS = {
    "alone": "No communication",
    "ddp": "DDP",
    "float16": "DDP's float16 hook",
    "powersgd": "DDP's PowerSGD hook",
    "topk": "hpctrain, top-k",
    "int4": "hpctrain, 4 bits",
    "plain": "hpctrain, plain top-k",
}
NODES = 2
TUNING_STEPS = 150
BUDGET_S = 465
"""Gives the fastest method at least `TUNING_STEPS` steps on a Xeon of 2 GHz."""
CONTEXT = 128
HELD_OUT_WINDOWS = 32
SETTLING_STEPS = 3
"""The first steps allocate memory, and DDP rebuilds its buckets in them."""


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
        distilgpt2_job.make_step(model, optimizer, batch_BT, step / TUNING_STEPS)
    curve = [[TUNING_STEPS, None, distilgpt2_job.evaluate(model, held_out_BT)]]
    store_result(LOG, {"method": "tuning", "rate": rate, "curve": curve})


def run_jobs(
    methods: Sequence[str], budget_s: float, *, package: Path = ROOT, has_views: bool = True
) -> None:
    """Run one job for each method, with the hpctrain in `package`, and store its result."""
    flags = [] if has_views else ["--no-views"]
    variant = flags if package == ROOT else [package.name, *flags]
    distilgpt2_job.load_model()  # the nodes read it from the cache
    tokens = draw_windows()
    launch = ["env", "OMP_NUM_THREADS=1", "HF_HUB_OFFLINE=1", f"PYTHONPATH={package}"]
    # Unless malloc keeps freed memory, the page faults of new gradients slow every method's step.
    launch += ["MALLOC_MMAP_MAX_=0", f"MALLOC_TRIM_THRESHOLD_={2**34}"]
    launch += [sys.executable, "-m", "hpctrain", "run", "--ddp", "--out", "run", "--", "job.py"]
    with start_cluster(NODES, rate="1gbit") as (cluster, folder):
        torch.save(tokens, folder / "tokens.pt")
        shutil.copy(distilgpt2_job.__file__, folder / "job.py")
        for method in methods:
            command = [*launch, method, "tokens.pt", str(budget_s), *flags]
            output = cluster.run(command, ranks=NODES, per_node=1, timeout_s=1800, cwd=folder)
            (result,) = re.findall(r"RESULT (\{.*?\})", output)
            store_result(LOG, {"method": " ".join([method, *variant])} | json.loads(result))
            shutil.rmtree(folder / "run", ignore_errors=True)


def read_fine_tunings(log: Path = LOG) -> dict[str, Result]:
    """Return the last whole fine-tuning of each method."""
    runs = {result["method"]: result for result in read_results(log) if result["curve"]}
    return {method: runs[method] for method in LABELS if method in runs}


def median_step_s(method: str) -> float:
    """Return a method's median step time in its last job."""
    name = "alone --no-views" if method == "alone" else method  # without DDP, there are no buckets
    *_, last = (result for result in read_results(LOG) if result["method"] == name)
    return float(median(last["step_s"][SETTLING_STEPS:]))


def format_table() -> str:
    """Return the manual's table of the whole fine-tunings."""
    rows = []
    for method, run in read_fine_tunings().items():
        steps, _, loss = run["curve"][-1]
        step_s = median(run["step_s"][SETTLING_STEPS:])
        rows.append([LABELS[method], f"{step_s:.2f} s", str(steps), f"{loss:.3f}"])
    return markdown_table(["Method", "A step", "Steps", "Held-out loss"], rows)


def draw(results: Path) -> Figure:
    """Plot each method's held-out loss against the measured seconds."""
    runs = read_fine_tunings(results / LOG.name)
    title = "Fine-tuning distilgpt2 on two virtual CPU nodes with 1 Gbit/s links"
    figure, (panel,) = figures.create_panels(1, 1, (7.0, 3.6), title)
    for method, run in runs.items():
        _, seconds, losses = zip(*run["curve"], strict=True)
        style = "-" if method in distilgpt2_job.OURS else "--"
        panel.plot(seconds, losses, style, marker=".", label=LABELS[method])
    panel.set(xlabel="Seconds of training", ylabel="Held-out loss")
    panel.legend(frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    commands.add_parser("train").add_argument("methods", nargs="+", choices=LABELS)
    steps = commands.add_parser("steps")
    steps.add_argument("methods", nargs="+", choices=LABELS)
    steps.add_argument("--no-views", action="store_true", help="without gradient_as_bucket_view")
    steps.add_argument("--package", type=Path, default=ROOT, help="a checkout of another release")
    commands.add_parser("tune").add_argument("rates", nargs="+", type=float)
    args = parser.parse_args()
    if args.command == "tune":
        for rate in args.rates:
            try_learning_rate(rate)
    elif args.command == "train":
        run_jobs(args.methods, BUDGET_S)
    elif args.command == "steps":
        run_jobs(args.methods, 0, package=args.package.resolve(), has_views=not args.no_views)
    else:
        print(format_table())
        for run in read_results(LOG):
            if "step_s" in run:
                step_s = median(run["step_s"][SETTLING_STEPS:])
                setup_s = sum(run["step_s"][:SETTLING_STEPS]) - SETTLING_STEPS * step_s
                print(f"{run['method']}: {step_s:.2f} s a step, and {setup_s:.1f} s of set-up")


if __name__ == "__main__":
    main()
