"""Compare the ways to combine top-k with AdamW, beside dense training and PowerSGD.

    python -m benchmarks.convergence.topk_adamw run gpt mlp unet --method dense topk powersgd
    python -m benchmarks.convergence.topk_adamw run minilm --method dense topk --nodes 12 --seed 11
    python -m benchmarks.convergence.topk_adamw table

The nodes are simulated, have one rank each, and form groups with slice leaders. Every method has
dense training's optimizer and learning rate. Seeds 1 and 71 chose the defaults; 11 to 13 report
them. The low-rank part was not fitted on `cnn` and `four-methods`. Seed 11 of `word-gpt` showed
where the residual's decay is still needed. `four-methods` is configs/full.toml with AdamW, and
always runs as 8 processes on 4 simulated nodes, with Horovod.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import tempfile
from collections import Counter
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch

from benchmarks import figures
from benchmarks.convergence import many_replicas, minilm, whole_runs
from benchmarks.convergence.whole_runs import ROOT, Result
from benchmarks.faults.harness.results_file import markdown_table
from benchmarks.speed.harness import train_command
from hpctrain.config.loader import load_config

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOG = ROOT / "benchmarks/results/topk_adamw.jsonl"
VOCABULARY = 3000
REPORTED_SEEDS = (11, 12, 13)
GPT_PARAMETERS = 104_832
_SMALL_GPT = """
    model = {kind="gpt", n_layer=2, n_head=2, d_model=64}
    optimizer = {kind="adamw", weight_decay=0.1, clip_norm=1.0}
"""
TASKS = {
    "gpt": f"""{_SMALL_GPT}
        lr = {{kind="sqrt", base=0.005, reference_batch=48, schedule="cosine", warmup_samples=2400}}
        batch.batch_global = 48
        train.samples = 24000
        [data]
        kind = "text"
        train = "text/tinyshakespeare.txt"
        tokens = "char"
        context = 32
        limit_test = 1500
    """,
    "word-gpt": f"""{_SMALL_GPT}
        lr = {{base=0.005, schedule="cosine", warmup_samples=800}}
        batch.batch_global = 16
        train.samples = 8000
        [data]
        kind = "text"
        root = "FOLDER"
        train = "words.npy"
        tokens = "uint16"
        vocabulary_size = {VOCABULARY}
        context = 32
    """,
    "unet": """
        data = {kind="arrays", inputs="f.npy", targets="u.npy", root="FOLDER"}
        model.kind = "benchmarks.convergence.many_replicas:UNet"
        optimizer.kind = "adamw"
        lr = {kind="sqrt", base=0.003, reference_batch=32, schedule="cosine", warmup_epochs=1.6}
        batch.batch_global = 32
        train.epochs = 16
    """,
    "mlp": """
        data = {kind="idx", folder="fashion-mnist"}
        model = {kind="mlp", widths=[128, 128]}
        optimizer.kind = "adamw"
        lr = {kind="sqrt", base=0.003, reference_batch=128, schedule="cosine", warmup_epochs=0.1}
        batch.batch_global = 128
        train.epochs = 1
    """,
    "cnn": """
        data = {kind="idx", folder="mnist"}
        model = {kind="cnn", channels=[16, 32], hidden=64}
        optimizer.kind = "adamw"
        lr = {base=0.002, schedule="cosine", warmup_samples=1920}
        batch.batch_global = 64
        train.samples = 19200
    """,
    "four-methods": """
        data = {kind="idx", folder="fashion-mnist"}
        model = {kind="cnn", channels=[16, 32], hidden=192}
        optimizer = {kind="adamw", clip_norm=2.0}
        lr = {kind="sqrt", base=0.002, reference_batch=128, schedule="cosine", warmup_epochs=0.2}
        batch = {kind="diversity", batch_global=128, batch_max=2048, micro_batch=128}
        train.epochs = 3
    """,
    "minilm": """
        data = {kind="benchmarks.convergence.minilm:samples", args={file="FOLDER/windows.npy"}}
        model.kind = "benchmarks.convergence.minilm:Classifier"
        optimizer = {kind="adamw", clip_norm=1.0}
        lr = {base=3e-4, schedule="cosine", warmup_samples=240}
        batch.batch_global = 24
        train.samples = 3600
    """,
    "gpt-dense": (ROOT / "configs/gpt-dense.toml").read_text(),
    "distilgpt2": (ROOT / "configs/shakespeare-distilgpt2-topk.toml").read_text(),
}
# The default of `dense_below` would leave much of these small models uncompressed.
_TOPK = ['exchange={kind="topk", dense_below=4096}', "topology.groups=auto"]
METHODS = {
    "dense": [],
    "topk": _TOPK,
    "one-percent": [*_TOPK, "exchange.density=0.01"],
    "no-part": [*_TOPK, "exchange.low_rank=0"],
    "plain": [*_TOPK, "exchange.gives=gradient", "exchange.rule=plain"],
    "update": [*_TOPK, "exchange.gives=update"],
    "readme": [*_TOPK, "batch.kind=diversity", "batch.batch_max=2048"],
    "powersgd": ['exchange={kind="powersgd", matrix_rank=2, start_step=2}'],
}


def write_word_tokens(folder: Path) -> None:
    """Store tinyshakespeare as the ids of its most frequent words and signs; 0 is any other."""
    text = Path(os.environ["HPCTRAIN_DATA"], "text/tinyshakespeare.txt").read_text()
    words = re.findall(r"\w+|[^\w ]", text.lower())
    frequent = Counter(words).most_common(VOCABULARY - 1)
    ids = {word: number for number, (word, _) in enumerate(frequent, start=1)}
    np.save(folder / "words.npy", np.array([ids.get(word, 0) for word in words], np.uint16))


def train(task: str, method: str, nodes: int, seed: int, settings: Sequence[str]) -> Result:
    """Train a task to its end, with further `settings` as "key=value"."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        many_replicas.write_poisson_fields(folder)
        write_word_tokens(folder)
        if task == "minilm":
            minilm.write_windows(folder)
        file = folder / "task.toml"
        file.write_text(TASKS[task].replace("FOLDER", name))
        keys = [*METHODS[method], *settings, *whole_runs.QUIET, f"seed={seed}"]
        if task != "four-methods":
            return whole_runs.train_to_end(load_config(file, keys), nodes)
        keys += ["exchange.dense_backend=horovod", f"topology.simulated_nodes={nodes}"]
        command = train_command(file, folder / "run", keys)
        launcher = [ROOT / "tools/launch", str(2 * nodes), "--"]
        subprocess.run([*launcher, *command], check=True, stdout=subprocess.DEVNULL)
        return whole_runs.read_run(folder / "run")


def format_table() -> str:
    """Return every stored run, with its final loss over that of dense training."""
    runs = whole_runs.read_results(LOG)
    baselines = [run for run in runs if run["method"] == "dense" and not run["settings"]]
    dense = {(run["task"], run["seed"]): run["loss"] for run in baselines}
    columns = ["task", "method", "nodes", "settings", "seed", "mb_between_nodes", "loss"]
    rows = []
    for run in runs:
        ratio = run["loss"] / dense.get((run["task"], run["seed"]), np.nan)
        rows.append([*(str(run[column]) for column in columns), f"{ratio:.3f}"])
    return markdown_table([*columns, "ratio"], sorted(rows))


def read_gpt_ratios(log: Path = LOG) -> dict[str, dict[int, list[tuple[float, float]]]]:
    """Return each reported seed's loss and bytes over dense training's, by method and nodes."""
    runs = [run for run in whole_runs.read_results(log) if run["task"] == "gpt"]
    latest = {(r["method"], r["nodes"], r["seed"]): r for r in runs if not r["settings"]}
    ratios: dict[str, dict[int, list[tuple[float, float]]]] = {"topk": {}, "powersgd": {}}
    for (method, nodes, seed), run in sorted(latest.items()):
        if method in ratios and seed in REPORTED_SEEDS:
            # In a ring all-reduce, all nodes together send the float32 gradient 2 (M - 1) times.
            dense_mb = 2 * (nodes - 1) * 4e-6 * GPT_PARAMETERS * run["steps"]
            loss = run["loss"] / latest["dense", 1, seed]["loss"]
            ratios[method].setdefault(nodes, []).append((loss, run["mb_between_nodes"] / dense_mb))
    return ratios


def draw(results: Path) -> Figure:
    """Plot the GPT's final loss against the number of nodes, with each method's share of bytes."""
    title = "A small GPT with AdamW. Labels give the share of dense training's bytes"
    figure, (panel,) = figures.create_panels(1, 1, (7.0, 3.0), title)
    panel.axhline(1, color=figures.GREY, zorder=0, label="Dense training")
    ratios = read_gpt_ratios(results / LOG.name)
    for method, label, color in (
        ("powersgd", "PowerSGD of rank 2", figures.RED),
        ("topk", "Top-k with its defaults", figures.BLUE),
    ):
        means = {nodes: np.mean(seeds, axis=0) for nodes, seeds in ratios[method].items()}
        panel.plot([*means], [loss for loss, _ in means.values()], color=color, label=label)
        for nodes, seeds in ratios[method].items():
            panel.plot([nodes] * len(seeds), [loss for loss, _ in seeds], ".", color=color)
            loss, share = means[nodes]
            where = {"xytext": (0, 7), "textcoords": "offset points", "ha": "center"}
            panel.annotate(f"{share:.1%}", (nodes, loss), color=color, **where)
    panel.set(xlabel="Nodes", ylabel="Final loss over dense training's", ylim=(0.98, 1.14))
    panel.set_xticks([*ratios["topk"]])
    panel.legend(frameon=False, loc="center right")
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    run = commands.add_parser("run")
    run.add_argument("task", nargs="+", choices=TASKS)
    run.add_argument("--method", nargs="+", choices=METHODS, default=["topk"])
    run.add_argument("--nodes", type=int, default=whole_runs.NODES)
    run.add_argument("--seed", nargs="+", type=int, default=REPORTED_SEEDS)
    run.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE")
    args = parser.parse_args()
    if args.command == "table":
        print(format_table())
        return
    torch.set_flush_denormal(True)
    for task, method, seed in product(args.task, args.method, args.seed):
        nodes = 1 if method == "dense" else args.nodes
        if task == "four-methods":  # the diversity policy's estimate depends on the ranks
            nodes = whole_runs.NODES
        case = {"task": task, "method": method, "nodes": nodes, "seed": seed, "settings": args.set}
        whole_runs.store_result(LOG, case | train(**case))


if __name__ == "__main__":
    main()
