"""Compare the time to a target of hpctrain, Horovod and DDP with PowerSGD.

    time = steps to target x seconds per step

Steps to target are counted on this host without traffic shaping, in the same way for all systems: 3
seeds, one learning rate grid, validation every 25 steps, and the target met twice in a row. The
step time is the median of 200 steps on a virtual cluster (needs root; tests/cluster). For local
SGD, which synchronizes in few steps, it is the mean from step 32 on (--steps 224 covers whole
rounds). `final` compares the last evaluations of runs of equal length, seed by seed. All systems
start from the same parameters and process the same samples in the same order.

Without shaping, hpctrain's ranks are threads of one process, and a linear exchange is simulated by
one rank with the global batch (see `Task.batch_statistics` and `System.linear`).

    BENCH="python -m benchmarks.convergence.time_to_target"
    $BENCH steps  --log LOG --task fashion [--systems A B] [--seeds 0]
    $BENCH shaped --log LOG --task fashion [--nodes 4 --per-node 1] [--rate 100mbit]
    $BENCH full   --log LOG --task fashion --systems A --lrs 0.05
    $BENCH final  --log LOG --task fashion --systems A --lrs 0.05
    $BENCH table  --log LOG [--out FILE.json]

Every finished run is one line of LOG, and logged runs are skipped.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import re
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.convergence.peers import report
from benchmarks.convergence.peers.job import Job
from benchmarks.convergence.peers.log import Log
from benchmarks.convergence.peers.run_and_log import cluster_options, run_once
from benchmarks.convergence.peers.target import Target
from benchmarks.convergence.peers.tasks import SYSTEMS, TASKS
from benchmarks.figures import BLACK, BLUE, RED, create_panels, read_results

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DEFAULTS = {"systems": list(SYSTEMS), "seeds": [0, 1, 2], "nodes": 4, "rounds": 1}


def count_steps(args: argparse.Namespace) -> None:
    """Train to the target without traffic shaping, seed by seed."""
    run_concurrently(args, "steps", iter_jobs(args, shaped=False))


def count_final(args: argparse.Namespace) -> None:
    """Train for equal steps with the learning rate decaying to 0, and evaluate at the end."""
    change: dict[str, Any] = {"evaluate": False, "to_target": False, "schedule": "cosine"}
    change["steps"] = args.steps or TASKS[args.task].final_steps
    changed = (dataclasses.replace(job, **change) for job in iter_jobs(args, shaped=False))
    run_concurrently(args, "final", changed)


def run_concurrently(args: argparse.Namespace, stage: str, pending: Iterable[Job]) -> None:
    """Run unshaped jobs, `--at-once` of them at a time."""
    log = Log(args.log)
    with ThreadPoolExecutor(args.at_once) as pool:
        for done in [pool.submit(run_once, log, stage, job) for job in pending]:
            done.result()


def time_steps(args: argparse.Namespace) -> None:
    """Time steps on the virtual cluster, alternating the order of the systems between rounds."""
    log, task = Log(args.log), TASKS[args.task]
    middle = task.lrs[len(task.lrs) // 2]
    with cluster_options(args.nodes, args.rate) as where:
        for turn in range(args.rounds):
            for system in args.systems[:: 1 if turn % 2 == 0 else -1]:
                ranks = args.nodes * args.per_node
                steps = args.steps or 200
                job = Job(args.task, system, middle, turn, ranks, args.per_node, steps)
                job = dataclasses.replace(job, evaluate=False, to_target=False)
                run_once(log, "shaped", job, links=list(map(str, where["cluster"].links)), **where)


def train_fully(args: argparse.Namespace) -> None:
    """Train end to end on the virtual cluster, including evaluations."""
    log = Log(args.log)
    with cluster_options(args.nodes, args.rate) as where:
        for job in iter_jobs(args, shaped=True):
            run_once(log, "full", job, **where)


def iter_jobs(args: argparse.Namespace, *, shaped: bool) -> Iterator[Job]:
    """Yield the requested jobs seed by seed, so that early results come soon."""
    for seed in args.seeds:
        for lr in args.lrs or TASKS[args.task].lrs:
            for system in args.systems:
                defined = SYSTEMS[system]
                linear = defined.linear and not TASKS[args.task].batch_statistics
                ranks, per_node = args.nodes * args.per_node, args.per_node
                if not shaped:
                    ranks = 1 if linear else ranks
                    per_node = 1 if linear or defined.flat else per_node
                if shaped or not defined.steps_of:
                    yield Job(args.task, system, lr, seed, ranks, per_node, args.steps)


def chart_label(system: str) -> str:
    """Return the legend's text for a system's name in the results."""
    label = re.sub(r"every (\d+)", r"every \1 steps", system).replace(" %", "%")
    return label.replace("PowerSGD-", "PowerSGD, rank ")


def draw_curves(record: Path, subject: str, systems: tuple[str, ...]) -> Figure:
    """Plot the CNN's accuracy on 4 nodes against steps and MB sent, one line per seed."""
    groups = read_results(record)["groups"]
    by_setup = {(group["task"], group["place"], group["rate"]): group for group in groups}
    group = by_setup["fashion", "4 nodes x 1 rank", "100mbit"]
    target = Target.parse(group["target"])
    title = f"{subject}: CNN on Fashion-MNIST, {group['place']}"
    title += "\nOne line per seed, baselines dashed, target in red"
    figure, panels = create_panels(1, 2, (10, 3.4), title, sharey="row")
    for name, color in zip(systems, (BLUE, "C1", "C2", BLACK), strict=True):
        result = group["systems"][name]
        scales = (1, result["link_bytes_per_step"] / 1e6)
        for seed, curve in enumerate(result["curves"]):
            for panel, scale in zip(panels, scales, strict=True):
                panel.plot(
                    [point[0] * scale for point in curve],
                    [point[target.column] for point in curve],
                    color=color,
                    linewidth=1.1,
                    linestyle="-" if name.startswith("hpctrain") else "--",
                    label=chart_label(name) if seed == 0 else None,
                )
    panels[1].set_xscale("log")
    labels = ("steps", "MB sent per node")
    for panel, label in zip(panels, labels, strict=True):
        panel.set_xlabel(label)
        panel.xaxis.set_major_formatter("{x:,g}")
        panel.xaxis.set_minor_formatter("")
        panel.axhline(target.value, color=RED, linewidth=0.8)
    panels[0].set_ylim(target.value - 0.06, target.value + 0.02)
    panels[0].set_ylabel(f"validation {target.measure}")
    panels[1].legend(fontsize=8, frameon=False, loc="center left", bbox_to_anchor=(1, 0.5))
    return figure


def draw(results: Path) -> Figure:
    """Plot top-k with its default settings, and the best variant of each baseline."""
    baselines = ("DDP PowerSGD-4", "Horovod float16, ring", "Horovod float32, ring")
    return draw_curves(results / "time_to_target.json", "Top-k", ("hpctrain top-k 1 %", *baselines))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    commands = {
        "steps": count_steps, "shaped": time_steps, "full": train_fully, "final": count_final,
        "table": tabulate,
    }  # fmt: skip
    parser.add_argument("command", choices=list(commands))
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--task", choices=list(TASKS), default="fashion")
    parser.add_argument("--systems", nargs="+", metavar="SYSTEM", choices=list(SYSTEMS))
    parser.add_argument("--seeds", nargs="+", type=int)
    parser.add_argument("--lrs", nargs="+", type=float, help="by default the task's grid")
    parser.add_argument("--nodes", type=int)
    parser.add_argument("--per-node", type=int, default=1, help="ranks on each node")
    parser.add_argument("--rate", default="100mbit")
    parser.add_argument("--steps", type=int, help="maximum steps, or steps per timing")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--at-once", type=int, default=1, help="concurrent unshaped runs")
    parser.add_argument("--out", type=Path)
    parser.set_defaults(**DEFAULTS)
    args = parser.parse_args()
    commands[args.command](args)


def tabulate(args: argparse.Namespace) -> None:
    """Print the tables of all tasks that have a target."""
    record = report.summarise(Log(args.log))
    if args.out:
        args.out.write_text(json.dumps(record, indent=1) + "\n")
    print(report.format_table(record))


if __name__ == "__main__":
    main()
