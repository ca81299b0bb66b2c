"""A loop of one's own under `hpctrain.attach`, DDP (Gloo) and Horovod, side by side.

The same loop in as many jobs, which take turns in blocks of steps; while one computes, the others
are frozen. Reported: the paired ratio of hpctrain's blocks to the faster of the two peers, or to
those of another commit.

    python -m benchmarks.speed.custom_loop [--ranks 2] [--blocks 100] [--steps 50] [--out FILE.json]
    python -m benchmarks.speed.custom_loop --tasks transformer-25m --blocks 30 --steps 3
    python -m benchmarks.speed.custom_loop --beside 3dc830d --launches 10 --blocks 40 --steps 10

The same program may run some percent faster in one launch than in the next. With several launches
the interval is that of their means.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.machine import describe_machine
from benchmarks.speed.dense_exchange import Job, block_s, interval

TASKS = ("mlp", "cnn", "transformer")
PEERS = ("ddp", "horovod")


def measure(task: str, systems: list[str], args: argparse.Namespace) -> dict[str, list[float]]:
    """Milliseconds of a step, block by block."""
    with tempfile.TemporaryDirectory() as folder, socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        number = port.getsockname()[1]
        port.close()
        jobs = {}
        for system in systems:
            name, _, commit = system.partition("@")
            tree = str(unpacked(commit, Path(folder)) if commit else Path.cwd())
            command = [
                "tools/launch", str(args.ranks), "--", "env", "-C", tree, f"PYTHONPATH={tree}",
                sys.executable, "-m",
                "benchmarks.speed.custom_loop_job", "--system", name, "--task", task, "--folder", folder,
                "--job", system, "--block", str(args.steps), "--port", str(number),
            ]  # fmt: skip
            jobs[system] = Job(system, command, Path(folder), args.ranks)
            jobs[system].wait()
            block_s(jobs[system])  # warm-up block, not counted
        found: dict[str, list[float]] = {system: [] for system in systems}
        for block in range(args.blocks):
            turn = systems[block % len(systems) :] + systems[: block % len(systems)]
            for system in turn:
                found[system].append(1e3 * block_s(jobs[system]) / args.steps)
        for job in jobs.values():
            job.finish()
    return found


def unpacked(commit: str, folder: Path) -> Path:
    """The files of another commit."""
    tree = folder / commit
    tree.mkdir()
    archive = subprocess.run(["git", "archive", commit], capture_output=True, check=True).stdout
    subprocess.run(["tar", "x", "-C", str(tree)], input=archive, check=True)
    return tree


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--blocks", type=int, default=100)
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--launches", type=int, default=1)
    parser.add_argument("--tasks", nargs="+", default=TASKS)
    parser.add_argument("--ours", nargs="+", default=["attach"])
    parser.add_argument("--beside", metavar="COMMIT", help="compare with it, not with the peers")
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    record = {"machine": describe_machine(), "ranks": args.ranks, "tasks": {}}
    record |= {"blocks": args.blocks, "steps_per_block": args.steps, "load": os.getloadavg()}
    peers = [f"attach@{args.beside}"] if args.beside else PEERS
    for task in args.tasks:
        launches = [measure(task, [*peers, *args.ours], args) for _ in range(args.launches)]
        found = {system: sum((one[system] for one in launches), []) for system in launches[0]}
        medians = {system: statistics.median(times) for system, times in found.items()}
        fastest = min(peers, key=medians.__getitem__)
        lines = {"step_ms": {system: round(ms, 3) for system, ms in medians.items()}}
        for ours in args.ours:
            ratios = [a / b for a, b in zip(found[ours], found[fastest], strict=True)]
            if args.launches > 1:
                pairs = [zip(one[ours], one[fastest], strict=True) for one in launches]
                ratios = [statistics.geometric_mean(a / b for a, b in pair) for pair in pairs]
            lines[f"{ours} over {fastest}"] = {
                "median": round(statistics.median(ratios), 4),
                "mean_low_high_95": [round(value, 4) for value in interval(ratios)],
            }
        record["tasks"][task] = lines
        print(task, json.dumps(lines), flush=True)
    if args.out:
        args.out.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
