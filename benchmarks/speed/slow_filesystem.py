"""Measures the training throughput on a file system where every flush and rename takes 1.5 s.

    python -m benchmarks.speed.slow_filesystem [--pairs 5] [--seconds 60] [--delay 1.5] [--out FILE]

A run on the local disk alternates with one whose `fsync` and `rename` take `--delay` seconds. Each
has two ranks, logs metrics at every step and checkpoints every 10 s. Steps per second are measured
between the first and the last step, without start-up and the final checkpoint. New pairs are
appended to those in FILE.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, stop_after, train_command, write_results
from hpctrain.runs.metrics.jsonl import read_jsonl

ROOT = Path(__file__).resolve().parents[2]
RANKS = 2
START_S = 90.0
CONFIG = """
data = {kind = "digits"}
model = {kind = "mlp", widths = [256]}
lr = {base = 0.02}
batch = {batch_global = 64}
exchange = {dense_backend = "mpi"}
train = {steps = 10000000, threads = 1, device = "cpu"}
evaluate = {every_epochs = 0}
checkpoint = {every_s = 10}
record = {every_steps = 1, progress = "none"}
"""
SITECUSTOMIZE = """
import os, time

def delayed(call):
    def wrapper(*args, **kwargs):
        time.sleep({delay_s})
        return call(*args, **kwargs)
    return wrapper

os.fsync, os.replace, os.rename = map(delayed, (os.fsync, os.replace, os.rename))
"""
"""Source of a sitecustomize.py that slows down file operations in every Python process."""


def measure_steps_per_s(seconds: float, delay_s: float) -> float:
    """Train for `seconds` with the given file system delay, and return the steps per second."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "job.toml").write_text(CONFIG)
        (folder / "sitecustomize.py").write_text(SITECUSTOMIZE.format(delay_s=delay_s))
        argv = ["tools/launch", str(RANKS), "--"]
        argv += train_command(folder / "job.toml", folder / "run")
        path = f"{folder}{os.pathsep}{ROOT}" if delay_s else str(ROOT)
        with open(folder / "log", "w+") as log:
            env = os.environ | {"PYTHONPATH": path}
            job = subprocess.Popen(argv, cwd=ROOT, env=env, stdout=log, stderr=subprocess.STDOUT)
            record = folder / "run" / "metrics.jsonl"
            deadline = time.monotonic() + START_S
            while not (record.exists() and record.stat().st_size) and time.monotonic() < deadline:
                time.sleep(0.1)
            stop_after(job, seconds, folder / "run", log)
        steps = [line for line in read_jsonl(record) if line["kind"] == "step"]
        first, last = steps[0], steps[-1]
        return float((last["step"] - first["step"]) / (last["time_s"] - first["time_s"]))


def main() -> None:
    """Run the pairs of trainings, and append them to the results file."""
    parser = make_parser(__doc__)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of each run")
    parser.add_argument("--delay", type=float, default=1.5, help="seconds per flush or rename")
    args = parser.parse_args()
    record: dict[str, Any] = {"delay_s": args.delay, "seconds": args.seconds, "pairs": []}
    if args.out and args.out.exists():
        record = json.loads(args.out.read_text())
    pairs = record["pairs"]
    for _ in range(args.pairs):
        delays = (0.0, args.delay) if len(pairs) % 2 else (args.delay, 0.0)
        rates = {delay_s: measure_steps_per_s(args.seconds, delay_s) for delay_s in delays}
        fast, slow = rates[0.0], rates[args.delay]
        pairs.append({"fast_steps_per_s": fast, "slow_steps_per_s": slow, "kept": slow / fast})
        print(f"{fast:8.1f} steps/s, slow files {slow:8.1f}: {slow / fast:.3f}", flush=True)
    record["kept"] = statistics.median(pair["kept"] for pair in pairs)
    print(f"kept, median of {len(pairs)}: {record['kept']:.3f}")
    record["machine"] = describe_machine()
    write_results(args.out, record)


if __name__ == "__main__":
    main()
