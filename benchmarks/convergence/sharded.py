"""Compare top-k under `track` with HSDP's own all-reduce, for models that `fully_shard` shards.

    python -m benchmarks.convergence.sharded gpt
    python -m benchmarks.convergence.sharded distilgpt2 250mbit 1gbit
    python -m benchmarks.convergence.sharded table

Every node has two ranks, which hold one replica. Both methods have the same script, optimizer,
learning rate and allocator settings, and top-k has its defaults. The trainings need
`hpctrain data tinyshakespeare` in $HPCTRAIN_DATA.

`gpt` pretrains a GPT of 0.8 million parameters on characters. Its global batches do not depend on
the number of nodes, so HSDP runs only on two. `distilgpt2` needs `transformers`, root, and an idle
machine. It gives both methods the same time on two virtual nodes, and HSDP's final loss is the
target. The model computes in float32, and FSDP2 sums its gradients in bfloat16.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean, median

import numpy as np
import torch

from benchmarks.convergence import distilgpt2, distilgpt2_job, sharded_job
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.convergence.whole_runs import ROOT, Result, read_results, store_result
from benchmarks.faults.harness.results_file import markdown_table
from benchmarks.speed.real_model_step import REUSE_MEMORY, VARIABLES

LOG = ROOT / "benchmarks/results/sharded.jsonl"
SEEDS = ("11", "12", "13")
GPT_JOBS = (("hsdp", 2), ("topk", 2), ("topk", 4))
"""The methods, with their numbers of nodes. Four nodes form two groups with slice leaders."""
GPT_CONTEXT = 64
GPT_HELD_OUT_WINDOWS = 1024
BUDGET_S = {"250mbit": 360, "1gbit": 240}
JOB = [sys.executable, "-m", sharded_job.__name__]


def store_results(folder: Path, **fields: str) -> list[Result]:
    """Store and return what a job has left in its folder."""
    results: list[Result] = json.loads((folder / sharded_job.RESULT_FILE).read_text())
    for result in results:
        store_result(LOG, fields | result)
    return results


def pretrain() -> None:
    """Train the GPT with every method and seed, on simulated nodes."""
    text = Path(os.environ["HPCTRAIN_DATA"], "text/tinyshakespeare.txt").read_bytes()
    _, ids = np.unique(np.frombuffer(text, np.uint8), return_inverse=True)
    windows_BT = torch.from_numpy(ids).unfold(0, GPT_CONTEXT + 1, GPT_CONTEXT).clone()
    data = windows_BT[:-GPT_HELD_OUT_WINDOWS], windows_BT[-GPT_HELD_OUT_WINDOWS:]
    environment = os.environ | {"MASTER_ADDR": "localhost", "PYTHONPATH": str(ROOT)}
    for method, nodes in GPT_JOBS:
        with tempfile.TemporaryDirectory() as folder:
            torch.save(data, Path(folder, sharded_job.DATA_FILE))
            launch = [ROOT / "tools/launch", str(nodes * sharded_job.SHARDS), "--"]
            subprocess.run([*launch, *JOB, method, *SEEDS], cwd=folder, env=environment, check=True)
            store_results(Path(folder), task="gpt")


def fine_tune(rate: str) -> None:
    """Fine-tune distilgpt2 with HSDP, and then with top-k until it has reached HSDP's loss."""
    distilgpt2_job.load_model()  # the nodes read it from the cache
    data = distilgpt2.load_data()
    parts = data.train.batch(np.arange(len(data.train)), epoch=0), distilgpt2.draw_held_out(data)
    windows = [torch.cat([inputs[:, :1], targets], 1) for inputs, targets in parts]
    target = 0.0
    with start_cluster(2, rate=rate) as (cluster, home):
        for method in ("hsdp", "topk"):
            folder = home / method
            folder.mkdir()
            torch.save(windows, folder / sharded_job.DATA_FILE)
            address = cluster.plan.address("node1")
            command = ["env", *VARIABLES, *REUSE_MEMORY, f"MASTER_ADDR={address}", *JOB]
            command += [method, SEEDS[0], f"--budget={BUDGET_S[rate]}", f"--target={target}"]
            print(cluster.run(command, ranks=4, per_node=2, timeout_s=1200, cwd=folder))
            (result,) = store_results(folder, task="distilgpt2", rate=rate)
            _, _, target = result["curve"][-1]


def format_gpt_table() -> str:
    """Return the manual's table of losses, from the last run of each case."""
    runs = [run for run in read_results(LOG) if run["task"] == "gpt"]
    losses = {(run["method"], run["nodes"], str(run["seed"])): run["loss"] for run in runs}
    dense = mean(losses["hsdp", 2, seed] for seed in SEEDS)
    rows = []
    for method, nodes in GPT_JOBS:
        own = [losses[method, nodes, seed] for seed in SEEDS]
        label = "HSDP" if method == "hsdp" else "Top-k" if nodes == 2 else "Top-k with leaders"
        listed = ", ".join(f"{loss:.3f}" for loss in own)
        rows.append([label, f"{nodes} x 2", listed, f"{mean(own) / dense:.3f}"])
    return markdown_table(["Method", "Ranks", "Held-out losses", "Mean over HSDP's"], rows)


def format_time_table() -> str:
    """Return the manual's table of times, from the last run of each case."""
    runs = {(r["rate"], r["method"]): r for r in read_results(LOG) if r["task"] == "distilgpt2"}
    rows = []
    for rate, label in (("1gbit", "1 Gbit/s"), ("250mbit", "250 Mbit/s")):
        dense, topk = runs[rate, "hsdp"], runs[rate, "topk"]
        _, dense_s, target = dense["curve"][-1]
        reached_s = distilgpt2.seconds_to_loss(topk, target)
        steps = [f"{median(run['step_s']):.1f} s" for run in (dense, topk)]
        times = f"{reached_s:.0f} s ({reached_s / dense_s:.2f})" if reached_s else "not reached"
        rows.append([label, *steps, f"{target:.3f} after {dense_s:.0f} s", times])
    header = ["Links", "HSDP's step", "Top-k's step", "HSDP's loss", "Top-k's time to that loss"]
    return markdown_table(header, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("gpt")
    commands.add_parser("distilgpt2").add_argument("rates", nargs="+", choices=BUDGET_S)
    commands.add_parser("table")
    args = parser.parse_args()
    if args.command == "gpt":
        pretrain()
    elif args.command == "distilgpt2":
        for rate in args.rates:
            fine_tune(rate)
    else:
        print(format_gpt_table(), format_time_table(), sep="\n\n")


if __name__ == "__main__":
    main()
