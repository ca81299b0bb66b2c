"""Kill simulated programs with drawn layouts of checkpoints, and count the calls of one poll.

python -m benchmarks.faults.drawn_saves --draws 5000
"""

from __future__ import annotations

import argparse
import logging
import os
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.faults.harness.results_file import append_result
from tests.support.drawn_layouts import CompanionDraw, DisturbedDraw, Draw
from tests.support.saving_program import count_poll_calls

ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def in_empty_folder() -> Iterator[None]:
    before = os.getcwd()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        yield
        os.chdir(before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--draws", type=int, default=5000)
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument(
        "--companions", action="store_true", help="copy most saves, and exit with code 0"
    )
    kinds.add_argument(
        "--disturbed", action="store_true", help="add logs, touches, pauses and empty files"
    )
    parser.add_argument(
        "--record", type=Path, default=ROOT / "benchmarks/results/drawn_saves.jsonl"
    )
    arguments = parser.parse_args()
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty", "--exclude=*"])
    logging.disable()
    outcomes: Counter[str] = Counter()
    draw = DisturbedDraw if arguments.disturbed else Draw
    if arguments.companions:
        draw = CompanionDraw
    for seed in range(arguments.draws):
        with in_empty_folder():
            try:
                outcomes[draw(seed).check()] += 1
            except AssertionError as error:
                print(f"seed {seed}: {error}")
                outcomes["wrong"] += 1
    calls = {}
    for n_saves in (1, 100):
        with in_empty_folder():
            calls[n_saves] = count_poll_calls("out/*", n_saves, n_files=1000)
    result = {"outcomes": outcomes, "poll_calls": calls, "commit": commit.decode().strip()}
    kind = {"disturbed": arguments.disturbed, "companions": arguments.companions}
    append_result(arguments.record, kind | result)


if __name__ == "__main__":
    main()
