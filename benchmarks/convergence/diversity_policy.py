"""Compare the batch size policy "diversity" with fixed batch sizes, on the same samples.

    python -m benchmarks.convergence.diversity_policy train mlp initial diversity equal-steps
    python -m benchmarks.convergence.diversity_policy table

The policy runs on four simulated nodes with a dense all-reduce. All runs use the square-root rule
for the learning rate. "initial" keeps the task's batch size. "equal-steps" is the fixed batch size
that takes as many steps as the stored run of the policy with the same seed. "replay" repeats that
run's batch sizes without measuring, which shows what measuring costs.
"""

from __future__ import annotations

import argparse
import math
import tempfile
from pathlib import Path
from statistics import mean

import torch

from benchmarks.convergence import four_methods, many_replicas, whole_runs
from benchmarks.convergence.whole_runs import ROOT, Result

LOG = ROOT / "benchmarks/results/diversity_policy.jsonl"
TASKS = {
    "cnn": ("full", *four_methods.DENSE),
    "mlp": (
        "full",
        *four_methods.DENSE,
        'model={kind="mlp", widths=[128, 128]}',
        'optimizer={kind="adamw"}',
        "lr.base=0.003",
        "lr.warmup_epochs=0.1",
        "batch.batch_global=64",
        "train.epochs=2",
    ),
    "small-gpt": (
        "gpt-dense",
        'data={train="text/tinyshakespeare.txt", test="", context=32, limit_test=1500}',
        'model={kind="gpt", n_layer=2, n_head=2, d_model=64}',
        "lr.kind=sqrt",
        "lr.reference_batch=24",
        "batch.batch_global=24",
        "train.samples=28000",
    ),
    "unet": (*many_replicas.TASKS["unet"], "lr.kind=sqrt", "lr.reference_batch=32"),
    "gpt-dense": ("gpt-dense", "lr.kind=sqrt", "lr.reference_batch=16"),
}
"""For each task, a file in configs/ and the keys that differ from it."""
SEEDS = (11,)
WAYS = ("initial", "diversity", "equal-steps", "replay")


def latest_runs(task: str, way: str) -> dict[int, Result]:
    """Return the latest stored run of each seed, among those without changed keys."""
    runs = [run for run in whole_runs.read_results(LOG) if not run["settings"]]
    return {run["seed"]: run for run in runs if (run["task"], run["way"]) == (task, way)}


def batch_section(task: str, way: str, seed: int, initial: int) -> str:
    """Return the keys of the [batch] section for one way of choosing the batch size."""
    if way == "initial":
        return f'kind="fixed", batch_global={initial}, measure="off"'
    if way == "diversity":
        return f'kind="diversity", batch_global={initial}, batch_max=2048, measure="auto"'
    adaptive = latest_runs(task, "diversity")[seed]
    if way == "replay":
        return f'kind="replay", plan={adaptive["plan"]}, measure="off"'
    initial_steps = latest_runs(task, "initial")[seed]["steps"]
    size = math.ceil(initial * initial_steps / adaptive["steps"])
    return f'kind="fixed", batch_global={size}, measure="off"'


def train(task: str, way: str, seed: int, settings: list[str]) -> Result:
    """Train a task to its end."""
    name, *keys = TASKS[task]
    # With a fixed batch size, one rank computes the same gradients as four, in less time.
    nodes = whole_runs.NODES if way in ("diversity", "replay") else 1
    with tempfile.TemporaryDirectory() as folder:
        many_replicas.write_poisson_fields(Path(folder))
        keys = [key.replace("FOLDER", folder) for key in keys]
        initial = whole_runs.load_example(name, keys, seed).run.batch.batch_global
        keys.append(f"batch={{{batch_section(task, way, seed, initial)}}}")
        return whole_runs.train_to_end(whole_runs.load_example(name, keys + settings, seed), nodes)


def print_table() -> None:
    """Print each way's mean loss and steps, also relative to those of the initial batch size."""
    for task in TASKS:
        initial = [run for seed, run in latest_runs(task, "initial").items() if seed in SEEDS]
        for way in WAYS:
            runs = [run for seed, run in latest_runs(task, way).items() if seed in SEEDS]
            if not runs or not initial:
                continue
            cells = [task, way, f"batches up to {[run['plan'][-1][1] for run in runs]}"]
            for key in ("loss", "steps"):
                value = mean(run[key] for run in runs)
                cells.append(f"{key} {value:.4g} ({value / mean(r[key] for r in initial):.3f})")
            print(*cells, f"CPU seconds {[run['cpu_s'] for run in runs]}", sep=" | ")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    training = commands.add_parser("train")
    training.add_argument("task", choices=TASKS)
    training.add_argument("ways", nargs="+", choices=WAYS)
    training.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    training.add_argument("--set", action="append", default=[], dest="settings")
    args = parser.parse_args()

    if args.command == "table":
        print_table()
        return
    torch.set_flush_denormal(True)
    for seed in args.seeds:
        for way in args.ways:
            case = {"task": args.task, "way": way, "seed": seed, "settings": args.settings}
            whole_runs.store_result(LOG, case | train(**case))


if __name__ == "__main__":
    main()
