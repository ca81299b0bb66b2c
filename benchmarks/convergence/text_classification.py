"""Time a fine-tuning of MiniLM on a text table, beside the Hugging Face Trainer.

    python -m benchmarks.convergence.text_classification trainer --nodes 2
    python -m benchmarks.convergence.text_classification hpctrain --nodes 2 --epochs 1.5
    python -m benchmarks.convergence.text_classification table

The model learns the author of a sentence of the novels, for one epoch on two ranks. Both programs
have the Trainer's default optimizer, schedule and batch size, the same initial head, and the same
batches. hpctrain uses top-k's defaults on two nodes at 1 Gbit/s, and no compression on one node.

Each time covers a whole command. If hpctrain ends above the Trainer's validation loss, run it again
with more epochs. The runs need root, two idle cores, `transformers`, and the novels in
$HPCTRAIN_DATA.
"""

from __future__ import annotations

import argparse
import json
import lzma
import os
import re
import time
from pathlib import Path

import pandas as pd
import torch

from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.convergence.whole_runs import ROOT, Result, read_results, store_result
from benchmarks.faults.harness.results_file import markdown_table
from benchmarks.speed.harness import python_module, train_command
from benchmarks.speed.real_model_step import REUSE_MEMORY, VARIABLES
from hpctrain.data.loading.sampler import GlobalBatchSampler
from tests.cluster.cluster import Cluster

LOG = ROOT / "benchmarks/results/text_classification.jsonl"
REPOSITORY = "sentence-transformers/all-MiniLM-L6-v2"
RANKS = 2
TRAINING_ROWS = 3200
VALIDATION_ROWS = 640
CONFIG = """
[data]
kind = "text_table"
train = "train.csv"
test = "test.csv"
inputs = "sentence"
targets = "author"

[model]
kind = "transformers:AutoModelForSequenceClassification.from_pretrained"
args = { pretrained_model_name_or_path = "base" }

[optimizer]
kind = "adamw"
weight_decay = 0.0
clip_norm = 1.0

[lr]
base = 5e-5
schedule = "wsd"
decay_fraction = 1.0

[batch]
batch_global = 16

[evaluate]
every_epochs = 0.0
"""


def read_sentences() -> pd.DataFrame:
    """Return the novels' sentences of 40 to 400 characters, each with its author."""
    folder = Path(os.environ["HPCTRAIN_DATA"], "text")
    text = lzma.decompress((folder / "novels-train.txt.xz").read_bytes()).decode()
    rows = []
    start = 0
    for line in (folder / "novels-list.txt").read_text().splitlines():
        part, length, title = line.split("\t")
        if part == "train":
            book = " ".join(text[start : start + int(length)].split())
            start += int(length) + len("\n\n")
            sentences = re.split(r"(?<=[a-z]{3}[.!?]) ", book)
            rows += [(s, title.partition("/")[0]) for s in sentences if 40 <= len(s) <= 400]
    return pd.DataFrame(rows, columns=["sentence", "author"])


def write_task(folder: Path, seed: int) -> None:
    """Write the tables, the configuration, and the pretrained model with a new head."""
    import transformers

    table = read_sentences().sample(TRAINING_ROWS + VALIDATION_ROWS, random_state=0)
    train, test = table[:TRAINING_ROWS], table[TRAINING_ROWS:]
    order = GlobalBatchSampler(len(train), seed, 0, 1).next_batch_indices(len(train)).indices
    train.to_csv(folder / "train.csv", index=False)
    train.iloc[order].to_csv(folder / "ordered.csv", index=False)
    test.to_csv(folder / "test.csv", index=False)
    (folder / "config.toml").write_text(CONFIG)

    torch.manual_seed(seed)
    authors = sorted(set(train["author"]))
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        REPOSITORY,
        id2label=dict(enumerate(authors)),
        label2id={author: index for index, author in enumerate(authors)},
    )
    model.save_pretrained(folder / "base")
    transformers.AutoTokenizer.from_pretrained(REPOSITORY).save_pretrained(folder / "base")


def time_command(cluster: Cluster, folder: Path, command: list[str]) -> float:
    """Run a command on two ranks, and return the seconds from its launch to its exit."""
    variables = [*VARIABLES, f"MASTER_ADDR={cluster.plan.address('node1')}"]
    per_node = RANKS // len(cluster.plan.names)
    began_s = time.perf_counter()
    output = cluster.run(
        ["env", *variables, *command], ranks=RANKS, per_node=per_node, timeout_s=1200, cwd=folder
    )
    seconds = time.perf_counter() - began_s
    print(output)
    return seconds


def run_trainer(cluster: Cluster, folder: Path) -> Result:
    """Return the seconds, the steps and the validation loss of the Trainer."""
    # hpctrain tells glibc by itself to reuse freed memory, so the Trainer gets that too.
    command = [*REUSE_MEMORY, *python_module(f"{__package__}.peers.trainer_peer")]
    seconds = time_command(cluster, folder, command)
    result = json.loads((folder / "trainer.json").read_text())
    return {"method": "Trainer", "seconds": seconds} | result


def run_hpctrain(cluster: Cluster, folder: Path, seed: int, epochs: float) -> Result:
    """Return the seconds, the steps and the validation loss of `hpctrain train`."""
    settings = [f"seed={seed}", f"train.epochs={epochs}"]
    if len(cluster.plan.names) > 1:
        settings.append('exchange.kind="topk"')
    seconds = time_command(cluster, folder, train_command("config.toml", "run", settings))
    rows = read_results(folder / "run/metrics.jsonl")
    final = [row for row in rows if row["kind"] == "eval"][-1]
    return {"method": "hpctrain", "seconds": seconds, "loss": final["loss"], "steps": final["step"]}


def format_table() -> str:
    """Return the newest commit's last run of each program, number of nodes and length."""
    runs = read_results(LOG)
    newest = [run for run in runs if run["commit"] == runs[-1]["commit"]]
    latest = {(run["nodes"], run["method"], run["steps"]): run for run in newest}
    rows = []
    for run in latest.values():
        setup = [str(run["nodes"]), run["method"], str(run["steps"])]
        rows.append([*setup, f"{run['loss']:.3f}", f"{run['seconds']:.0f} s"])
    return markdown_table(["Nodes", "Program", "Steps", "Final loss", "Time"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("command", choices=("trainer", "hpctrain", "table"))
    parser.add_argument("--nodes", type=int, choices=(1, 2), default=2)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--epochs", type=float, default=1.0, help="of hpctrain")
    args = parser.parse_args()
    if args.command == "table":
        print(format_table())
        return
    with start_cluster(args.nodes, rate="1gbit") as (cluster, folder):
        write_task(folder, args.seed)
        if args.command == "trainer":
            result = run_trainer(cluster, folder)
        else:
            result = run_hpctrain(cluster, folder, args.seed, args.epochs)
    store_result(LOG, {"nodes": args.nodes, "seed": args.seed} | result)


if __name__ == "__main__":
    main()
