"""Times a stop and a resume with `track`, and with rank 0's `torch.save`, fsync and `torch.load`.

    python -m benchmarks.speed.stop_cost [--cases 1:100 4:40] [--turns 5] [--out FILE]

The two take turns, under the same launcher and with a warm page cache. A stop lasts from the signal
to the end of the command, and a resume from its start to the first step. The pause is the part of
the stop that a periodic checkpoint costs too: comparing the ranks' states, and copying them.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.speed import harness
from hpctrain.errors import EXIT_STOPPED
from tests.support.recorded import lines

WAYS = ("track", "by_hand")


def time_attempt(way: str, ranks: int, millions: int, folder: str) -> dict[str, float]:
    """Run the script once, and return its times and the peak memory of rank 0."""
    command = harness.python_module("benchmarks.speed.stop_cost_job", way, folder, millions)
    if ranks > 1:
        with_ddp = harness.python_module("hpctrain", "run", "--ddp", "--", *command)
        command = ["tools/launch", str(ranks), "--", *with_ddp]
    started = time.time()
    job = subprocess.run(command, capture_output=True, text=True, check=False)
    ended = time.time()
    assert job.returncode == EXIT_STOPPED, job.stderr
    marks = harness.parse_result(job.stdout)
    result = {
        "resume_s": marks["began"] - started,
        "stop_s": ended - marks["stopped"],
        "peak_mib": marks["peak_mib"],
    }
    if way == "track":
        result["pause_s"] = lines(Path(folder, "run"), "checkpoint")[-1]["stall_s"]
    return result


def measure(ranks: int, millions: int, turns: int) -> dict[str, Any]:
    """Return the turns of one case, without a first one that has nothing to resume."""
    with tempfile.TemporaryDirectory() as folder:
        results = [
            {way: time_attempt(way, ranks, millions, folder) for way in WAYS}
            for _ in range(1 + turns)
        ]
    return {"ranks": ranks, "millions": millions, "turns": results[1:]}


def format_table(record: dict[str, Any]) -> str:
    """Return the table of docs/benchmarks/overhead.md."""
    rows = [
        "| Ranks | Parameters | Checkpoint pause | Stop | By hand | Resume | By hand |",
        "|---|---|---|---|---|---|---|",
    ]
    for case in record["cases"]:
        turns = case["turns"]
        pause_s = median(turn["track"]["pause_s"] for turn in turns)
        cells = [str(case["ranks"]), f"{case['millions']} million", f"{pause_s:.2f} s"]
        for key in ("stop_s", "resume_s"):
            cells += [f"{median(turn[way][key] for turn in turns):.1f} s" for way in WAYS]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def main() -> None:
    """Measure the cases that the command line names."""
    parser = harness.make_parser(__doc__)
    parser.add_argument(
        "--cases", nargs="+", default=["1:100", "4:40"], help="ranks:millions of parameters"
    )
    parser.add_argument("--turns", type=int, default=5)
    args = parser.parse_args()
    record = harness.describe_setup() | {"cases": []}
    for case in args.cases:
        ranks, millions = map(int, case.split(":"))
        record["cases"].append(measure(ranks, millions, args.turns))
        harness.write_results(args.out, record)
    print(format_table(record))


if __name__ == "__main__":
    main()
