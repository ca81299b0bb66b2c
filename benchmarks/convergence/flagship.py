"""Ablation of configs/flagship.toml: time to a target with each technique switched off in turn.

    time = alpha x steps + beta x samples to the target,   t(B) = alpha + beta B

Steps and samples are counted without traffic shaping, with 4 ranks as threads of this process, each
its own node. t(B) is the line through the step times at two fixed batch sizes on a virtual cluster
of 4 nodes x 1 rank (needs root; tests/cluster), plus a step's share of a Leader SGD round. The
`goodput` policy is given this line. `whole` repeats one training on the cluster, where the policy
measures the times itself. Each variant's learning rate is chosen from the same grid, on the first
seed. Bytes are as counted by the threads, also for 4 nodes x 2 ranks.

    python -m benchmarks.convergence.flagship bytes  --log LOG
    python -m benchmarks.convergence.flagship shaped --log LOG [--shorter 1]
    python -m benchmarks.convergence.flagship count  --log LOG [--variants NAME ...]
    python -m benchmarks.convergence.flagship whole  --log LOG
    python -m benchmarks.convergence.flagship table  --log LOG [--out FILE.json]

`count` skips variants with an adaptive batch size until `shaped` has been run. Every finished run
is a line of LOG, and logged runs are skipped. The stored result is
benchmarks/results/flagship.json.
"""

from __future__ import annotations

import argparse
import json
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.convergence.ablation import cluster, report
from benchmarks.convergence.ablation.cases import (
    FLAGSHIP,
    LRS,
    NETWORK,
    NODES,
    SEEDS,
    TRAINED,
    VARIANTS,
    Case,
    Log,
)
from benchmarks.convergence.ablation.count import count_bytes, count_steps
from benchmarks.convergence.peers.target import Target
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.figures import BLUE, RED, create_panels, draw_bars, format_rate, read_results

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def bytes_stage(args: argparse.Namespace, log: Log) -> None:
    """Count the inter-node bytes of every variant, with 1 and 2 ranks per node."""
    for per_node in (1, 2):
        for variant in VARIANTS if per_node > 1 else TRAINED:
            key = Case(variant).log_key("bytes") | {"per_node": per_node}
            log.run_once(key, partial(count_bytes, variant, per_node))


def shaped_stage(args: argparse.Namespace, log: Log) -> None:
    """Time steps on the cluster without synchronization rounds, and with frequent ones."""
    timings = [(batch, cluster.NEVER) for batch in args.batches]
    with start_cluster(NODES, **NETWORK) as (up, folder):
        for variant in args.variants:
            if report.timed_as(variant) != variant:
                continue
            with_rounds = [(args.batches[0], cluster.OFTEN)] if variant == FLAGSHIP else []
            for batch, every in timings + with_rounds:
                key = Case(variant).log_key("shaped") | NETWORK | {"batch": batch, "every": every}
                time = partial(cluster.time_steps, up, folder, variant, batch, every, args.shorter)
                log.run_once(key, time)


def count_stage(args: argparse.Namespace, log: Log) -> None:
    """Run the learning rate grid on the first seed, then the other seeds at the best rate."""
    for variant in args.variants:
        times = None
        if Case(variant).load_config().run.batch.adaptive:
            times = report.fit_step_times(log, variant)
            if times is None:
                print(f"{variant}: its policy needs step times; run shaped first", file=sys.stderr)
                continue
        times_key = report.format_times_key(times)
        cases = [Case(variant, lr, SEEDS[0]) for lr in args.lrs]
        for case in cases:
            log.run_once(case.log_key("count", *times_key), partial(count_steps, case, times))
        lr = report.best_lr(log, variant)
        for seed in args.seeds if lr is not None else ():
            case = Case(variant, lr or 0.0, seed)
            log.run_once(case.log_key("count", *times_key), partial(count_steps, case, times))


def whole_stage(args: argparse.Namespace, log: Log) -> None:
    """Train the flagship to the target on the virtual cluster."""
    case = Case(FLAGSHIP, report.best_lr(log, FLAGSHIP) or LRS[1])
    with start_cluster(NODES, **NETWORK) as (up, folder):
        key = case.log_key("whole") | NETWORK
        log.run_once(key, partial(cluster.train_to_target, up, folder, case))


def draw(results: Path) -> Figure:
    """Plot each variant's bytes per step, and its accuracy over time where that is known."""
    record = read_results(results / "flagship.json")
    variants = record["variants"]
    curves = {name: result for name, result in variants.items() if result.get("curves")}
    title = "Ablation of configs/flagship.toml on Fashion-MNIST"
    labels = {
        FLAGSHIP: "flagship.toml",
        "every rank for itself": "top-k per rank, not per node",
        "dense instead of top-k": "no top-k",
        "the start batch, fixed": "fixed batch size 64",
        "the best fixed batch": "fixed batch size 256",
        "all off": "dense baseline",
    }
    count = 2 if curves else 1
    figure, panels = create_panels(count, 1, (8, 3.0 * count), title)
    panels[0].set_xscale("log")
    panels[0].set_xlim(0.1, 100.0)
    sent = {name: [result["bytes_per_node"]["4 x 2"] / 1e6] for name, result in variants.items()}
    draw_bars(panels[0], sent, "{:.2f}".format, labels=labels, highlight=FLAGSHIP)
    panels[0].xaxis.set_major_formatter("{x:g}")
    panels[0].set_xlabel("MB sent per node and step, on 4 nodes with 2 ranks each (log scale)")
    for index, (name, result) in enumerate(curves.items()):
        for seed, curve in enumerate(result["curves"]):
            panels[1].plot(
                *zip(*curve, strict=True),
                color=(BLUE, "C1", "C2", "C4", "C9", "C7")[index],
                linewidth=1.6 if index == 0 else 0.9,
                label=labels.get(name, name) if seed == 0 else None,
            )
    if curves:
        target = Target.parse(record["target"]).value
        panels[1].axhline(target, color=RED, linewidth=0.8, label="target")
        panels[1].set(xscale="log", ylim=(target - 0.1, target + 0.02))
        panels[1].xaxis.set_major_formatter("{x:,.0f}")
        panels[1].yaxis.set_major_formatter("{x:.0%}")
        rate, uplink = (format_rate(record["network"][key]) for key in ("rate", "uplink"))
        panels[1].set_xlabel(
            "training time in seconds, on 4 nodes with 1 rank each (log scale)\n"
            f"{rate} links, {uplink} between the switches; one line per seed"
        )
        panels[1].set_ylabel("validation accuracy")
        panels[1].legend(fontsize=8, frameon=False, loc="center right", bbox_to_anchor=(-0.1, 0.5))
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    stages = {
        "bytes": bytes_stage,
        "shaped": shaped_stage,
        "count": count_stage,
        "whole": whole_stage,
    }
    parser.add_argument("command", choices=[*stages, "table"])
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--variants", nargs="+", choices=TRAINED, default=TRAINED)
    parser.add_argument("--lrs", nargs="+", type=float, choices=LRS, default=list(LRS))
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=list(SEEDS))
    parser.add_argument("--batches", nargs="+", type=int, default=[64, 512], help="sizes to time")
    parser.add_argument(
        "--shorter", type=int, default=1, help="divisor of the steps of `shaped`, for slow links"
    )
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    log = Log(args.log)
    if args.command in stages:
        stages[args.command](args, log)
        return
    record = report.summarise(log)
    if args.out:
        args.out.write_text(json.dumps(record, indent=1) + "\n")
    print(report.format_table(record))


if __name__ == "__main__":
    main()
