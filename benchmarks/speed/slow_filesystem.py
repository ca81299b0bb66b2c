"""How much of its speed a run keeps where every flush and rename of a file takes 1.5 s.

    python -m benchmarks.speed.slow_filesystem [--pairs 5] [--seconds 60] [--delay 1.5] [--out FILE.json]

A run on this machine's disk and one whose `fsync` and `rename` take `--delay` seconds, in turns,
two ranks each, with a record line at every step and a checkpoint every 10 s. Steps per second are
taken between the first and the last step, so without the start and the last save. Pairs are added
to those in FILE.json.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.metrics.jsonl import read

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
SLOW = """
import os, time

def late(call):
    def later(*words, **more):
        time.sleep({delay_s})
        return call(*words, **more)
    return later

os.fsync, os.replace, os.rename = map(late, (os.fsync, os.replace, os.rename))
"""
"""A sitecustomize.py: Python reads it before any program."""


def steps_per_s(seconds: float, delay_s: float) -> float:
    """One run of so many seconds between its first and last step."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "job.toml").write_text(CONFIG)
        (folder / "sitecustomize.py").write_text(SLOW.format(delay_s=delay_s))
        words = ["tools/launch", str(RANKS), "--", sys.executable, "-m", "hpctrain", "train"]
        words += [str(folder / "job.toml"), "--out", str(folder / "run")]
        path = f"{folder}{os.pathsep}{ROOT}" if delay_s else str(ROOT)
        with open(folder / "log", "w+") as log:
            job = subprocess.Popen(
                words,
                cwd=ROOT,
                env=os.environ | {"PYTHONPATH": path},
                stdout=log,
                stderr=subprocess.STDOUT,
            )
            record = folder / "run" / "metrics.jsonl"
            until = time.monotonic() + START_S
            while not (record.exists() and record.stat().st_size) and time.monotonic() < until:
                time.sleep(0.1)
            with contextlib.suppress(subprocess.TimeoutExpired):
                job.wait(seconds)
            (folder / "run" / "STOP").touch()
            if job.wait() != EXIT_STOPPED:
                log.seek(0)
                raise RuntimeError(f"code {job.returncode}\n{log.read()[-4000:]}")
        steps = [line for line in read(record) if line["kind"] == "step"]
        first, last = steps[0], steps[-1]
        return float((last["step"] - first["step"]) / (last["time_s"] - first["time_s"]))


def main() -> None:
    """Run the pairs and add them to the record."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=60.0, help="of each run")
    parser.add_argument("--delay", type=float, default=1.5, help="of a flush or rename, in seconds")
    parser.add_argument("--out", type=Path, help="JSON file that the pairs are added to")
    args = parser.parse_args()
    record: dict[str, Any] = {"delay_s": args.delay, "seconds": args.seconds, "pairs": []}
    if args.out and args.out.exists():
        record = json.loads(args.out.read_text())
    pairs = record["pairs"]
    for _ in range(args.pairs):
        delays = (0.0, args.delay) if len(pairs) % 2 else (args.delay, 0.0)
        rates = {delay_s: steps_per_s(args.seconds, delay_s) for delay_s in delays}
        fast, slow = rates[0.0], rates[args.delay]
        pairs.append({"fast_steps_per_s": fast, "slow_steps_per_s": slow, "kept": slow / fast})
        print(f"{fast:8.1f} steps/s, slow files {slow:8.1f}: {slow / fast:.3f}", flush=True)
    record["kept"] = statistics.median(one["kept"] for one in pairs)
    print(f"kept, median of {len(pairs)}: {record['kept']:.3f}")
    if args.out:
        record["machine"] = describe_machine()
        args.out.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
