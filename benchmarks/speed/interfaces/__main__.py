"""Time each interface as a whole command, beside the plain program that a user would write.

    python -m benchmarks.speed.interfaces [CASE...] [--out benchmarks/results/interfaces.jsonl]

It needs an idle machine and `tools/setup frameworks`. Each case has a small input, and one that is
ten times larger. The two commands take turns, with one thread each. The models are tiny, so the
ratios show fixed costs. The memory is the peak of a command's largest process.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.faults.harness.results_file import append_result, markdown_table
from benchmarks.speed.interfaces.cases import CASES, Case, Command
from hpctrain.errors import EXIT_STOPPED

PROGRAMS = Path(__file__).with_name("programs")
SCALES = (1, 10)
WAYS = ("hpctrain", "plain")


def measure(command: Command, folder: Path) -> dict[str, float]:
    """Run a command, and return its seconds and its peak memory.

    A program can move the start or the end of its time by printing BEGIN or END and the time.
    """
    variables = os.environ | {"OMP_NUM_THREADS": "1", "TRANSFORMERS_VERBOSITY": "error"}
    log = folder / "output"
    marks = {"BEGIN": time.time()}
    with log.open("w") as output:
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = subprocess.Popen(command, cwd=folder, env=variables, **streams)
        _, status, usage = os.wait4(process.pid, 0)
    marks["END"] = time.time()
    process.returncode = os.waitstatus_to_exitcode(status)
    text = log.read_text()
    if process.returncode not in (0, EXIT_STOPPED):
        raise RuntimeError(f"{command} ended with {process.returncode}:\n{text[-3000:]}")
    marks |= {name: float(at) for name, at in re.findall(r"^(BEGIN|END) (\S+)$", text, re.M)}
    return {"seconds": round(marks["END"] - marks["BEGIN"], 3), "mib": usage.ru_maxrss // 1024}


def run_case(case: Case, size: int, turns: int) -> dict[str, list[dict[str, float]]]:
    """Prepare a case's input of this size, and return the turns of both commands."""
    results: dict[str, list[dict[str, float]]] = {way: [] for way in WAYS}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(shutil.copytree(PROGRAMS, Path(name, "job")))
        (folder / "size").write_text(str(size))
        for command in case.preparations:
            measure(command, folder)
        for _ in range(turns):
            for way in WAYS:
                shutil.rmtree(folder / "runs", ignore_errors=True)  # or a script would resume
                results[way].append(measure(getattr(case, way), folder))
    return results


def format_table(records: list[dict[str, Any]]) -> str:
    """Return the manual's table, from the last record of each case and scale."""
    latest = {(record["case"], record["scale"]): record for record in records}

    def medians(name: str, scale: int, key: str) -> list[float]:
        return [median(turn[key] for turn in latest[name, scale][way]) for way in WAYS]

    rows = []
    for name in filter(lambda name: (name, SCALES[-1]) in latest, CASES):
        small, large = (medians(name, scale, "seconds") for scale in SCALES)
        ours_mib, plain_mib = medians(name, SCALES[-1], "mib")
        ratios = [small[0] / small[1], large[0] / large[1], ours_mib / plain_mib]
        rows.append([CASES[name].title, f"{large[1]:.1f}", *(f"{ratio:.2f}" for ratio in ratios)])
    return markdown_table(["Command", "Plain seconds", "Small", "Large", "Memory"], rows)


def main() -> None:
    """Measure the cases that the command line names, and print their table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path(os.devnull), help="append the results")
    args = parser.parse_args()
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty"], text=True).strip()
    records = []
    for name in args.cases:
        for scale in SCALES:
            size = scale * CASES[name].size
            record = {"case": name, "scale": scale, "size": size, "commit": commit}
            records.append(record | run_case(CASES[name], size, args.turns))
            append_result(args.out, records[-1])
    print(format_table(records))


if __name__ == "__main__":
    main()
