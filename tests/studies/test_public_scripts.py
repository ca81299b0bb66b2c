"""The public-scripts benchmark edits scripts correctly and compares their updates."""

from __future__ import annotations

import subprocess

import pytest

from benchmarks.correctness.public_scripts.__main__ import HERE, Script, ScriptRun, compare_updates
from benchmarks.correctness.public_scripts.methods import (
    METHODS,
    bytes_per_update,
    script_with_method,
)
from hpctrain.config.toml_read import parse_toml


def test_inserted_lines_take_the_indentation_of_the_script(tmp_path):
    clone = tmp_path / "theirs"
    (clone / "examples").mkdir(parents=True)
    (clone / "examples/train.py").write_text(
        "import torch\nif 1:\n    for n in 1, 2:\n        pass"
    )
    for argv in (
        ["init"],
        ["add", "."],
        ["-c", "user.name=a", "-c", "user.email=a", "commit", "-m", "a"],
    ):
        subprocess.run(["git", "-C", str(clone), *argv], check=True, capture_output=True)
    lines = {"+1": "import hpctrain", "3": "for n in track.steps(2):", "+4": "print(n)"}
    script = Script("somebody/theirs HEAD", ["examples/train.py", "--fast"], lines)
    assert script.write(tmp_path, tmp_path / "ours") == ["train.py", "--fast"]
    assert (tmp_path / "ours/train.py").read_text().splitlines() == [
        "import torch", "import hpctrain", "if 1:", "    for n in track.steps(2):", "        pass",
        "        print(n)",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("first", "last", "verdict"),
    [
        ("abc", "def", "3 + 3 updates, equal"),
        ("abcd", "cdef", "4 + 4 updates, equal"),
        ("abc", "abcdef", "DID NOT GO ON"),
        ("ab", "def", "DID NOT GO ON"),
        ("abc", "deg", "DIFFERS"),
        ("abx", "def", "DIFFERS"),
    ],
)
def test_the_updates_of_two_attempts_are_compared_with_an_uninterrupted_run(
    first, last, verdict, tmp_path
):
    def training(*starts):
        single = ScriptRun.__new__(ScriptRun)
        single.updates = tmp_path / str(len(starts))
        single.updates.mkdir()
        for number, start in enumerate(starts):
            for rank in (0, 1):
                (single.updates / f"{number}-{rank}").write_text("\n".join(start))
        return single

    assert compare_updates(training("abcdef"), training(first, last)).startswith(verdict)


def test_bytes_are_counted_over_whole_periods_between_the_start_and_the_end():
    updates = range(1, 17)  # a round after every 4th; the start and the end have other traffic
    node = [5000 + 400 * (update // 4) + 999 * (update == 16) for update in updates]
    assert bytes_per_update([node, node]) == 200


def test_only_the_batch_size_changes_the_loop():
    table = parse_toml((HERE / "methods.toml").read_text(), "methods.toml")
    for name, entry in table.items():
        for method in METHODS:
            text = "\n".join(script_with_method(entry, method).lines.values())
            assert METHODS[method].arguments in text
            assert METHODS[method].imports in text
            assert ("update_due" in text) == (method == "batch" and name in ("ddp", "accelerate"))
