"""Time fine-tunings of distilgpt2 on two virtual nodes with 1 Gbit/s, beside DDP and its hooks.

    python -m benchmarks.convergence.distilgpt2 train ddp float16 powersgd topk int4 ortholoco
    python -m benchmarks.convergence.distilgpt2 steps alone topk int4
    python -m benchmarks.convergence.distilgpt2 table

`train` runs whole fine-tunings, and `steps` one turn of nine steps for each method. Both need root,
an idle core for each node, `transformers`, and the novels in $HPCTRAIN_DATA.
"""

from __future__ import annotations

import argparse
import json
import lzma
import os
import re
import shutil
import sys
from collections.abc import Sequence
from itertools import pairwise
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
    "ortholoco": "hpctrain, OrthoLoCo",
}
NODES = 2
STEPS = 48
CONTEXT = 128
HELD_OUT_WINDOWS = 12
SETTLING_STEPS = 3
"""The first steps allocate memory, and DDP rebuilds its buckets in them."""


def draw_windows(split: str, count: int) -> torch.Tensor:
    """Return (count, CONTEXT) tokens, drawn from the first million characters of a split."""
    from transformers import AutoTokenizer

    path = Path(os.environ["HPCTRAIN_DATA"], f"text/novels-{split}.txt.xz")
    tokenizer = AutoTokenizer.from_pretrained(distilgpt2_job.MODEL)
    with lzma.open(path, "rt", encoding="utf-8") as text:
        tokens_N = torch.tensor(tokenizer(text.read(1_000_000))["input_ids"])
    windows_BT = tokens_N.unfold(0, CONTEXT, CONTEXT)
    order_B = torch.randperm(len(windows_BT), generator=torch.Generator().manual_seed(1))
    return windows_BT[order_B[:count]]


def run_jobs(methods: Sequence[str], n_steps: int, evaluate_every: int) -> None:
    """Run one job for each method on the virtual cluster, and store its result."""
    from transformers import AutoModelForCausalLM

    AutoModelForCausalLM.from_pretrained(distilgpt2_job.MODEL)  # the nodes read it from the cache
    tokens = draw_windows("train", NODES * STEPS), draw_windows("valid", HELD_OUT_WINDOWS)
    launch = ["env", "OMP_NUM_THREADS=1", "HF_HUB_OFFLINE=1", f"PYTHONPATH={ROOT}"]
    launch += [sys.executable, "-m", "hpctrain", "run", "--ddp", "--out", "run", "--", "job.py"]
    with start_cluster(NODES, rate="1gbit") as (cluster, folder):
        torch.save(tokens, folder / "tokens.pt")
        shutil.copy(distilgpt2_job.__file__, folder / "job.py")
        for method in methods:
            command = [*launch, method, "tokens.pt", str(n_steps), str(evaluate_every)]
            output = cluster.run(command, ranks=NODES, per_node=1, timeout_s=1800, cwd=folder)
            (result,) = re.findall(r"RESULT (\{.*?\})", output)
            store_result(LOG, {"method": method} | json.loads(result))
            shutil.rmtree(folder / "run", ignore_errors=True)


def read_fine_tunings(log: Path = LOG) -> dict[str, Result]:
    """Return the last whole fine-tuning of each method."""
    runs = {result["method"]: result for result in read_results(log) if result["curve"]}
    return {method: runs[method] for method in LABELS if method in runs}


def median_step_s(method: str) -> float:
    """Return the median of a method's step times over the turns of `steps`."""
    turns = [r for r in read_results(LOG) if r["method"] == method and not r["curve"]]
    return float(median(median(turn["step_s"][SETTLING_STEPS:]) for turn in turns))


def target_loss(runs: dict[str, Result]) -> float:
    """Return the held-out loss after 95% of DDP's improvement."""
    first, *_, last = (loss for _, _, loss in runs["ddp"]["curve"])
    return float(first - 0.95 * (first - last))


def seconds_to(target: float, run: Result) -> float | None:
    """Return when a run first reaches a loss, between two evaluations; None if it never does."""
    for (_, start_s, before), (_, end_s, after) in pairwise(run["curve"]):
        if after <= target:
            return float(start_s + (end_s - start_s) * (before - target) / (before - after))
    return None


def format_table() -> str:
    """Return the manual's table of the whole fine-tunings."""
    runs = read_fine_tunings()
    rows = []
    for method, run in runs.items():
        target_s = seconds_to(target_loss(runs), run)
        reached = "not reached" if target_s is None else f"{target_s:.0f} s"
        _, total_s, loss = run["curve"][-1]
        rows.append([LABELS[method], reached, f"{total_s:.0f} s", f"{loss:.3f}"])
    return markdown_table(["Method", "Time to the target", "Whole run", "Final loss"], rows)


def draw(results: Path) -> Figure:
    """Plot each method's held-out loss against the measured seconds."""
    runs = read_fine_tunings(results / LOG.name)
    title = "Fine-tuning distilgpt2 on two virtual CPU nodes with 1 Gbit/s links"
    figure, (panel,) = figures.create_panels(1, 1, (7.0, 3.6), title)
    for method, run in runs.items():
        _, seconds, losses = zip(*run["curve"], strict=True)
        style = "-" if method in distilgpt2_job.OURS else "--"
        panel.plot(seconds, losses, style, marker=".", label=LABELS[method])
    target_label = "95% of DDP's improvement"
    panel.axhline(target_loss(runs), color=figures.BLACK, linewidth=0.6, label=target_label)
    panel.set(xlabel="Seconds of training", ylabel="Held-out loss")
    panel.legend(frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    for name in ("train", "steps"):
        commands.add_parser(name).add_argument("methods", nargs="+", choices=LABELS)
    args = parser.parse_args()
    if args.command == "train":
        run_jobs(args.methods, STEPS, evaluate_every=4)
    elif args.command == "steps":
        run_jobs(args.methods, 9, evaluate_every=0)
    else:
        print(format_table())
        for method in ("alone", "topk", "int4"):
            print(f"{LABELS[method]}: {median_step_s(method):.2f} s a step")


if __name__ == "__main__":
    main()
