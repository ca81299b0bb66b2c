"""Measures what a metrics.jsonl of a million lines costs report, watch, status and resume.

    python -m benchmarks.speed.large_metrics_file [--lines 1000000] [--pairs 3]

The file repeats a short run's lines with new step numbers. `hpctrain report`, `watch` and `status`
are timed as entire processes. So is a resume, alternating with a resume from a thousand lines; the
difference is reported. Memory is a process's peak resident set size.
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


def time_command(*argv: str | Path) -> tuple[float, float]:
    """Run an hpctrain command; return its seconds and peak MB, or exit if it fails."""
    began = time.perf_counter()
    command = [sys.executable, "-m", "hpctrain", *map(str, argv)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise SystemExit(f"{' '.join(command)} ended with {process.returncode}")
    return time.perf_counter() - began, used.ru_maxrss / 1e3


def extend_metrics_file(run: Path, lines: int, last: int | None = None) -> None:
    """Repeat a run's step lines to `lines` lines, with step numbers that rise up to `last`."""
    record = run / "metrics.jsonl"
    steps = [line for line in map(json.loads, record.open()) if line["kind"] == "step"]
    with record.open("w") as file:
        for at in range(lines):
            line = steps[at % len(steps)]
            step = at + 1 if last is None else min(at + 1, last)
            file.write(json.dumps(line | {"step": step, "samples": 64 * step}) + "\n")


def main() -> None:
    """Time each command on the long file, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lines", type=int, default=1_000_000)
    parser.add_argument("--pairs", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as work_dir:
        config, run, short, long = (Path(work_dir, name) for name in ("run.toml", "run", "a", "b"))
        config.write_text(CONFIG)
        time_command("train", config, "--out", run)
        overrides = ["--set", f"train.steps={2 * STEPS}"]
        resumed: dict[Path, list[tuple[float, float]]] = {short: [], long: []}
        for _ in range(args.pairs):
            for copy, lines in ((short, 1000), (long, args.lines)):
                shutil.copytree(run, copy)
                extend_metrics_file(copy, lines, last=STEPS)
                resumed[copy].append(time_command("train", "--resume", copy, *overrides))
                shutil.rmtree(copy)
        extend_metrics_file(run, args.lines)
        for command in (["watch", "--once"], ["status"], ["report"]):
            seconds, megabytes = time_command(*command, run)
            print(f"{command[0]:8} {seconds:6.2f} s {megabytes:6.0f} MB")
        small, large = (
            [statistics.median(part) for part in zip(*runs, strict=True)]
            for runs in resumed.values()
        )
        seconds, megabytes = (b - a for a, b in zip(small, large, strict=True))
        print(f"resume   {seconds:6.2f} s {megabytes:6.0f} MB more than with 1,000 lines")


if __name__ == "__main__":
    main()
