"""Compare batch size policies by time to a common loss: four tasks, 4 nodes x 1 rank, 1 Gbit/s.

    time = alpha x steps + beta x samples to the target,   t(B) = alpha + beta B

Steps and samples are counted without traffic shaping, on threads of one process. The line t(B) is
fitted to steps timed on a virtual cluster (needs root; tests/cluster) and is given to the `goodput`
policy. `shaped` repeats one training on the cluster, where the policy measures the times itself.

The initial batch has 8 samples per rank. The target is the validation loss that it reaches after a
given number of samples, averaged over the seeds. Losses are always averaged over the evaluations in
a short span of samples. The learning rate is tuned at the initial batch size on a separate seed,
and scaled linearly for other batch sizes unless a method says otherwise.

    python -m benchmarks.convergence.batch_policies lr     --log LOG [--tasks NAME ...]
    python -m benchmarks.convergence.batch_policies start  --log LOG
    python -m benchmarks.convergence.batch_policies times  --log LOG [--rate 1gbit] [--rounds 3]
    python -m benchmarks.convergence.batch_policies run    --log LOG [--methods NAME ...]
    python -m benchmarks.convergence.batch_policies final  --log LOG
    python -m benchmarks.convergence.batch_policies shaped --log LOG
    python -m benchmarks.convergence.batch_policies table  --log LOG [--out FILE.json]

Every finished run is a line of LOG, and logged runs are skipped.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.convergence.batch import cluster, report
from benchmarks.convergence.batch.runs import (
    Case,
    Log,
    best_lr,
    lr_grid_cases,
    run_once,
    target_loss,
)
from benchmarks.convergence.batch.tasks import FIXED_START, SEEDS, TASKS, methods_for
from benchmarks.figures import BLACK, BLUE, create_panels, read_results

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FINAL_SEEDS = range(5)


def lr_stage(args: argparse.Namespace, log: Log, task: str) -> None:
    """Run the learning rate grid at the initial batch size."""
    for case in lr_grid_cases(task):
        run_once(log, case)


def start_stage(args: argparse.Namespace, log: Log, task: str) -> None:
    """Train at the initial batch size, which defines the target loss."""
    for seed in args.seeds:
        run_once(log, Case("start", task, FIXED_START, seed, best_lr(log, task)))


def run_stage(args: argparse.Namespace, log: Log, task: str) -> None:
    """Train all other methods to the target, seed by seed, so that early results come soon."""
    lr, target = best_lr(log, task), target_loss(log, task, SEEDS)
    for seed in args.seeds:
        for method in args.methods or methods_for(TASKS[task]):
            if method != FIXED_START and method in methods_for(TASKS[task]):
                case = Case("run", task, method, seed, lr)
                times = cluster.fit_step_times(log, task) if case.of_method.timed else None
                run_once(log, case, times=times, target=target)


def final_stage(args: argparse.Namespace, log: Log, task: str) -> None:
    """Train the initial batch size and the policy on equal samples, with learning rate decay."""
    for seed in FINAL_SEEDS:
        for method in (FIXED_START, "goodput"):
            case = Case("final", task, method, seed, best_lr(log, task))
            run_once(log, case, times=cluster.fit_step_times(log, task))


def draw(results: Path) -> Figure:
    """Plot each task's time to the target by fixed batch size and policy, and the batch sizes."""
    from matplotlib.ticker import LogLocator

    tasks = read_results(results / "batch_policies.json")["tasks"]
    title = "Batch size policies: 4 simulated nodes (dotted: misses the target on some seed)"
    task_titles = {
        "convex": "Noisy logistic regression",
        "nonconvex": "MLP on synthetic data",
        "fashion": "CNN on Fashion-MNIST",
        "a9a": "Logistic regression on a9a",
    }
    figure, panels = create_panels(2, len(tasks), (2.5 * len(tasks), 5.6), title)
    kinds = {"AdaBatch": "C1", "DiveBatch": "C2", "AdaptDL": "C4", "goodput": BLUE}
    for column, (task, result) in enumerate(tasks.items()):
        above, below = panels[column], panels[len(tasks) + column]
        swept = {
            int(name.split()[1]): m
            for name, m in result["methods"].items()
            if m["family"] == "fixed" and all(m["reached"])
        }
        above.plot(
            list(swept),
            [m["mean_s"] for m in swept.values()],
            "o-",
            color=BLACK,
            markersize=3,
            label="fixed batch size",
        )
        for family, color in kinds.items():
            members = [m for m in result["methods"].values() if m["family"] == family]
            if not members:
                continue
            best = min(members, key=lambda m: (not all(m["reached"]), m["mean_s"]))
            style = "-" if all(best["reached"]) else ":"
            above.axhline(best["mean_s"], color=color, linestyle=style, label=family)
            batches = [[d["samples"] / 1000, d["batch_global"]] for d in best["plan"]]
            batches.append([best["samples"][0] / 1000, batches[-1][1]])
            samples, sizes = zip(*batches, strict=True)
            below.step(samples, sizes, where="post", color=color, label=family)
        above.set_xscale("log", base=2)
        above.set_yscale("log")
        above.set_xlabel("fixed batch size")
        above.xaxis.set_major_formatter("{x:,.0f}")
        above.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        above.yaxis.set_major_formatter("{x:g}")
        above.yaxis.set_minor_formatter("")
        above.set_title(task_titles[task], fontsize=10)
        below.set_yscale("log", base=2)
        below.yaxis.set_major_formatter("{x:,.0f}")
        below.set_xlabel("samples (thousands)")
    panels[0].set_ylabel("simulated time to the target loss (s)")
    panels[len(tasks)].set_ylabel("global batch size (seed 0)")
    handles, names = panels[0].get_legend_handles_labels()
    figure.legend(handles, names, loc="outside lower center", ncols=len(names), frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    unshaped = {"lr": lr_stage, "start": start_stage, "run": run_stage, "final": final_stage}
    shaped = {"times": cluster.time_steps, "shaped": cluster.train_shaped}
    parser.add_argument("command", choices=[*unshaped, *shaped, "table"])
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--methods", nargs="+", metavar="METHOD", help="for `run`; by default all")
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=list(SEEDS))
    parser.add_argument("--rate", default="1gbit", help="bandwidth of each node's link")
    parser.add_argument("--steps", type=int, default=60, help="steps per timing in `times`")
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of `times`")
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    log = Log(args.log)
    if args.command in shaped:
        shaped[args.command](args, log)
    elif args.command in unshaped:
        for task in args.tasks:
            unshaped[args.command](args, log, task)
    else:
        record = report.summarise(log, args.tasks)
        if args.out:
            args.out.write_text(json.dumps(record, indent=1) + "\n")
        print(report.format_table(record))


if __name__ == "__main__":
    main()
