"""The public-scripts benchmark edits scripts correctly and compares their updates."""

from __future__ import annotations

import subprocess

import pytest

from benchmarks.correctness.public_scripts.__main__ import Script, ScriptRun, compare_updates


def test_lines_are_as_far_in_as_those_of_the_script(tmp_path):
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
def test_updates_of_two_starts(first, last, verdict, tmp_path):
    def training(*starts):
        single = ScriptRun.__new__(ScriptRun)
        single.updates = tmp_path / str(len(starts))
        single.updates.mkdir()
        for number, start in enumerate(starts):
            for rank in (0, 1):
                (single.updates / f"{number}-{rank}").write_text("\n".join(start))
        return single

    assert compare_updates(training("abcdef"), training(first, last)).startswith(verdict)
