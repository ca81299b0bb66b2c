"""Compare the top-k of scripts with dense training, by the optimizer's momentum and warm-up.

    python -m benchmarks.convergence.topk_momentum run small-gpt --momentum 0.3 0.9 --warmup 0.2
    python -m benchmarks.convergence.topk_momentum run small-gpt --nodes 1 --warmup 0.2
    python -m benchmarks.convergence.topk_momentum table

One node means dense training, and more than four form groups. Top-k hands its gradient to the
optimizer, as it does in a script. Settings are chosen on "small-gpt" and "mlp" with seed 1.
"""

from __future__ import annotations

import argparse
import tempfile
from itertools import product
from pathlib import Path

import torch

from benchmarks.convergence import diversity_policy, many_replicas, whole_runs
from benchmarks.convergence.whole_runs import ROOT, Result

LOG = ROOT / "benchmarks/results/topk_momentum.jsonl"
TASKS = diversity_policy.TASKS | {
    "small-gpt": (*diversity_policy.TASKS["small-gpt"], "batch.batch_global=48"),
    "cnn": (*diversity_policy.TASKS["cnn"], "batch.batch_global=256"),
}


def train(
    task: str, nodes: int, density: float, momentum: float, warmup: float | None, seed: int
) -> Result:
    """Train a task to its end. `warmup` is a fraction of the run, or None for the task's own."""
    name, *keys = TASKS[task]
    with tempfile.TemporaryDirectory() as folder:
        many_replicas.write_poisson_fields(Path(folder))
        keys = [key.replace("FOLDER", folder) for key in keys]
        run = whole_runs.load_example(name, keys, seed).run
        if run.optimiser.kind == "adamw":
            keys.append(f"optimizer.betas=[{momentum}, {run.optimiser.betas[1]}]")
        else:  # SGD moves by lr / (1 - momentum) per gradient, which is to stay the same
            lr = run.lr.base * (1 - momentum) / (1 - run.optimiser.momentum)
            keys += [f"optimizer.momentum={momentum}", f"lr.base={lr}"]
        if warmup and run.train.samples:
            keys.append(f"lr.warmup_samples={round(warmup * run.train.samples)}")
        elif warmup:
            keys.append(f"lr.warmup_epochs={warmup * run.train.epochs}")
        if nodes > 1:
            # The default of `dense_below` would leave much of these small models uncompressed.
            topk = f'kind="topk", gives="gradient", density={density}, dense_below=8192'
            keys.append(f"exchange={{{topk}}}")
        if nodes > whole_runs.NODES:
            keys.append("topology.groups=auto")
        return whole_runs.train_to_end(whole_runs.load_example(name, keys, seed), nodes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    run = commands.add_parser("run")
    run.add_argument("task", nargs="+", choices=TASKS)
    run.add_argument("--nodes", nargs="+", type=int, default=[whole_runs.NODES])
    run.add_argument("--density", nargs="+", type=float, default=[0.02])
    run.add_argument("--momentum", nargs="+", type=float, default=[0.9], help="or the first beta")
    run.add_argument("--warmup", nargs="+", type=float, default=[None])
    run.add_argument("--seed", nargs="+", type=int, default=[1])
    choices = vars(parser.parse_args())

    if choices.pop("command") == "table":
        columns = ("task", "nodes", "density", "momentum", "warmup", "seed", "loss", "accuracy")
        rows = [[str(result[key]) for key in columns] for result in whole_runs.read_results(LOG)]
        for row in [columns, *sorted(rows)]:
            print(" | ".join(row))
        return
    torch.set_flush_denormal(True)
    for values in product(*choices.values()):
        case = dict(zip(choices, values, strict=True))
        whole_runs.store_result(LOG, case | train(**case))


if __name__ == "__main__":
    main()
