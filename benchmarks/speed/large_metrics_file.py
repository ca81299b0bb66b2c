"""What a record of a million lines costs those who read it: report, watch, status and resume.

    python -m benchmarks.speed.large_metrics_file [--lines 1000000] [--pairs 3]

The record is a short run's own, its lines repeated with new steps. `hpctrain report`, `watch` and
`status` are whole processes. Resuming is a process too, beside one that resumes from a thousand
lines, in turns: what counts is the difference. Memory is a process's largest resident set.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

STEPS = 20
CONFIG = f"""
data = {{kind = "synthetic", features = 20}}
model = {{kind = "logistic"}}
lr = {{base = 0.1}}
batch = {{batch_global = 64}}
exchange = {{dense_backend = "mpi"}}
train = {{steps = {STEPS}, device = "cpu"}}
"""


def timed(*words: str | Path) -> tuple[float, float]:
    """Seconds and MB of a command of hpctrain's, which must end well."""
    began = time.perf_counter()
    command = [sys.executable, "-m", "hpctrain", *map(str, words)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise SystemExit(f"{' '.join(command)} ended with {process.returncode}")
    return time.perf_counter() - began, used.ru_maxrss / 1e3


def lengthen(run: Path, lines: int, last: int | None = None) -> None:
    """Repeat the lines of a run's steps; steps rise to `lines`, or no further than `last`."""
    record = run / "metrics.jsonl"
    steps = [line for line in map(json.loads, record.open()) if line["kind"] == "step"]
    with record.open("w") as file:
        for at in range(lines):
            line = steps[at % len(steps)]
            step = at + 1 if last is None else min(at + 1, last)
            file.write(json.dumps(line | {"step": step, "samples": 64 * step}) + "\n")


def main() -> None:
    """Measure and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lines", type=int, default=1_000_000)
    parser.add_argument("--pairs", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as room:
        config, run, short, long = (Path(room, name) for name in ("run.toml", "run", "a", "b"))
        config.write_text(CONFIG)
        timed("train", config, "--out", run)
        more = ["--set", f"train.steps={2 * STEPS}"]
        resumed: dict[Path, list[tuple[float, float]]] = {short: [], long: []}
        for _ in range(args.pairs):
            for copy, lines in ((short, 1000), (long, args.lines)):
                shutil.copytree(run, copy)
                lengthen(copy, lines, last=STEPS)
                resumed[copy].append(timed("train", "--resume", copy, *more))
                shutil.rmtree(copy)
        lengthen(run, args.lines)
        for command in (["watch", "--once"], ["status"], ["report"]):
            seconds, megabytes = timed(*command, run)
            print(f"{command[0]:8} {seconds:6.2f} s {megabytes:6.0f} MB")
        least, most = (
            [statistics.median(part) for part in zip(*runs, strict=True)]
            for runs in resumed.values()
        )
        seconds, megabytes = (b - a for a, b in zip(least, most, strict=True))
        print(f"resume   {seconds:6.2f} s {megabytes:6.0f} MB more than with 1,000 lines")


if __name__ == "__main__":
    main()
