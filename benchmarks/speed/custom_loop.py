"""Compares a custom training loop's step time under `hpctrain.attach`, DDP (Gloo) and Horovod.

Each system runs the same loop as a separate job. The jobs alternate in blocks of steps; while one
computes, the others are frozen. It reports the paired ratio of hpctrain's block times to those of
the faster baseline.

    python -m benchmarks.speed.custom_loop [--ranks 2] [--blocks 100] [--steps 50] [--out FILE.json]
    python -m benchmarks.speed.custom_loop --tasks transformer-25m --blocks 30 --steps 3

The same program can be a few percent faster in one launch than in the next. With several launches,
the confidence interval is computed over their means.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.speed.gated_job import GatedJob, time_block
from benchmarks.speed.harness import (
    describe_setup,
    make_parser,
    ratio_interval,
    write_results,
)

TASKS = {
    "mlp": "MLP, 0.7 million parameters",
    "cnn": "Small CNN",
    "transformer": "Transformer, 0.1 million parameters",
}
PEERS = ("ddp", "horovod")


def measure_step_ms(
    task: str, systems: list[str], args: argparse.Namespace
) -> dict[str, list[float]]:
    """Return each system's milliseconds per step in every block."""
    with tempfile.TemporaryDirectory() as folder, socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        number = port.getsockname()[1]
        port.close()
        jobs = {}
        for system in systems:
            command = [
                "tools/launch", str(args.ranks), "--", sys.executable, "-m",
                "benchmarks.speed.custom_loop_job", "--system", system, "--task", task,
                "--folder", folder,
                "--job", system, "--block", str(args.steps), "--port", str(number),
            ]  # fmt: skip
            jobs[system] = GatedJob(system, command, Path(folder), args.ranks)
            jobs[system].wait_for_reports()
            time_block(jobs[system])  # warm-up block, not counted
        step_ms: dict[str, list[float]] = {system: [] for system in systems}
        for block in range(args.blocks):
            order = systems[block % len(systems) :] + systems[: block % len(systems)]
            for system in order:
                step_ms[system].append(1e3 * time_block(jobs[system]) / args.steps)
        for job in jobs.values():
            job.terminate()
    return step_ms


def format_table(record: dict[str, Any]) -> str:
    """Return the table of docs/benchmarks/overhead.md."""
    rows = ["| Model | `attach` | Horovod | DDP | `attach` relative to the faster baseline |"]
    rows.append("|---|---|---|---|---|")
    for task, result in record["tasks"].items():
        step_ms = result["step_ms"]
        fastest = min(PEERS, key=step_ms.get)
        mean, low, high = result[f"attach over {fastest}"]["mean_low_high_95"]
        times = " | ".join(f"{step_ms[name]:.1f} ms" for name in ("attach", "horovod", "ddp"))
        rows.append(f"| {TASKS.get(task, task)} | {times} | {mean:.2f} ({low:.2f} to {high:.2f}) |")
    return "\n".join(rows)


def main() -> None:
    """Measure every task and print the step time ratios."""
    parser = make_parser(__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--blocks", type=int, default=100)
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--launches", type=int, default=1)
    parser.add_argument("--tasks", nargs="+", default=TASKS)
    parser.add_argument("--ours", nargs="+", default=["attach"])
    args = parser.parse_args()
    record = describe_setup() | {"ranks": args.ranks, "tasks": {}}
    record |= {"blocks": args.blocks, "steps_per_block": args.steps, "load": os.getloadavg()}
    for task in args.tasks:
        launches = [measure_step_ms(task, [*PEERS, *args.ours], args) for _ in range(args.launches)]
        step_ms = {
            system: sum((launch[system] for launch in launches), []) for system in launches[0]
        }
        medians = {system: statistics.median(times) for system, times in step_ms.items()}
        fastest = min(PEERS, key=medians.__getitem__)
        lines = {"step_ms": {system: round(ms, 3) for system, ms in medians.items()}}
        for ours in args.ours:
            ratios = [a / b for a, b in zip(step_ms[ours], step_ms[fastest], strict=True)]
            if args.launches > 1:
                pairs = [zip(launch[ours], launch[fastest], strict=True) for launch in launches]
                ratios = [statistics.geometric_mean(a / b for a, b in pair) for pair in pairs]
            lines[f"{ours} over {fastest}"] = {
                "median": round(statistics.median(ratios), 4),
                "mean_low_high_95": [round(value, 4) for value in ratio_interval(ratios)],
            }
        record["tasks"][task] = lines
        print(task, json.dumps(lines), flush=True)
    write_results(args.out, record)
    if "attach" in args.ours:
        print(format_table(record))


if __name__ == "__main__":
    main()
