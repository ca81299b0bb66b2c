"""Time each interface as a whole command, beside the plain program that a user would write.

    python -m benchmarks.speed.interfaces [CASE...] [--out benchmarks/results/interfaces.jsonl]
    python -m benchmarks.speed.interfaces --earlier CHECKOUT

It needs an idle machine and `tools/setup frameworks`. Each case has a small input, and one that is
ten times larger. The commands take turns, with one thread each, but tokenizers use all cores. The
models are tiny, so the ratios show fixed costs. The memory is the peak of a command's largest
process.

With `--earlier`, the hpctrain of another checkout runs in the same turns, on runs that it has
prepared itself. It skips the commands that it lacks.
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
from benchmarks.faults.harness.runner import describe_checkout
from benchmarks.speed.interfaces.cases import CASES, Case, Command
from benchmarks.speed.interfaces.installed import Installed
from hpctrain.errors import EXIT_STOPPED

ROOT = Path(__file__).resolve().parents[3]
PROGRAMS = Path(__file__).with_name("programs")
SCALES = (1, 10)
Turns = dict[str, list[dict[str, float]]]
"""The measurements of each way: "hpctrain", "plain" and perhaps "earlier"."""


def measure(command: Command, folder: Path, package: Installed) -> dict[str, float]:
    """Run a command, and return its seconds and its peak memory.

    A program can move the start or the end of its time by printing BEGIN or END and the time.
    """
    variables = package.variables | {"OMP_NUM_THREADS": "1", "TRANSFORMERS_VERBOSITY": "error"}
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


def prepare(case: Case, size: int, folder: Path, package: Installed) -> Path:
    """Fill a new folder with the programs and with a case's input of this size, and return it."""
    shutil.copytree(PROGRAMS, folder)
    (folder / "size").write_text(str(size))
    for command in case.preparations:
        measure(command, folder, package)
    return folder


def run_case(case: Case, scale: int, turns: int, packages: dict[str, Installed]) -> Turns:
    """Return the turns of a case's plain program, and of its command under each package."""
    with tempfile.TemporaryDirectory() as name:
        ways = {}
        for way, package in packages.items():
            if way == "hpctrain" or package.can_run(case.hpctrain):
                folder = prepare(case, scale * case.size, Path(name, way), package)
                ways[way] = (case.hpctrain, folder, package)
                if scale == SCALES[0]:
                    measure(*ways[way])  # This fills the caches, such as that of numba's kernels.
        ways["plain"] = (case.plain, Path(name, "hpctrain"), packages["hpctrain"])

        results: Turns = {way: [] for way in ways}
        order = list(ways)
        for _ in range(turns):
            for way in order:
                command, folder, package = ways[way]
                shutil.rmtree(folder / "runs", ignore_errors=True)  # or a script would resume
                results[way].append(measure(command, folder, package))
            order.reverse()  # A drift of the machine's speed then favors no way.
    return results


def _format_ratio(record: dict[str, Any], other_way: str, key: str = "seconds") -> str:
    """Return the median of hpctrain's turns over that of another way, or "" if that did not run."""
    if other_way not in record:
        return ""
    ours, other = (median(turn[key] for turn in record[way]) for way in ("hpctrain", other_way))
    return f"{ours / other:.2f}"


def format_table(records: list[dict[str, Any]]) -> str:
    """Return the manual's table, from the last record of each case and scale."""
    latest = {(record["case"], record["scale"]): record for record in records}
    versions = {record["earlier_version"] for record in latest.values() if "earlier" in record}
    header = ["Command", "Plain seconds", "Small", "Large", "Memory"]
    if versions:
        header += [f"{size}, over {' or '.join(sorted(versions))}" for size in ("Small", "Large")]

    rows = []
    for name in filter(lambda name: (name, SCALES[-1]) in latest, CASES):
        small, large = (latest[name, scale] for scale in SCALES)
        plain_s = median(turn["seconds"] for turn in large["plain"])
        row = [CASES[name].title, f"{plain_s:.1f}"]
        row += [_format_ratio(small, "plain"), _format_ratio(large, "plain")]
        row += [_format_ratio(large, "plain", "mib")]
        if versions:
            row += [_format_ratio(small, "earlier"), _format_ratio(large, "earlier")]
        rows.append(row)
    return markdown_table(header, rows)


def main() -> None:
    """Measure the cases that the command line names, and print their table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--earlier", type=Path, metavar="CHECKOUT", help="time this release too")
    parser.add_argument("--out", type=Path, default=Path(os.devnull), help="append the results")
    args = parser.parse_args()
    if args.earlier and not (args.earlier / "hpctrain/__main__.py").is_file():
        parser.error(f"--earlier {args.earlier}: must be the root of a checkout of hpctrain")
    origin = describe_checkout()
    records = []
    with tempfile.TemporaryDirectory() as folder:
        packages = {"hpctrain": Installed.copy(ROOT, Path(folder, "current"))}
        if args.earlier:
            packages["earlier"] = Installed.copy(args.earlier, Path(folder, "earlier"))
            origin["earlier_version"] = packages["earlier"].read_version()
        for name in args.cases:
            for scale in SCALES:
                record = {"case": name, "scale": scale, "size": scale * CASES[name].size}
                turns = run_case(CASES[name], scale, args.turns, packages)
                records.append(record | origin | turns)
                append_result(args.out, records[-1])
    print(format_table(records))


if __name__ == "__main__":
    main()
