"""Reads the tutorials in docs/getting-started, and compares their output with real output.

On these pages, a code block whose first line is `# NAME.py` or `# NAME.toml` is a file to save, and
so is an example that is linked after the word "Save". An `sh` block holds commands, and a `text`
block directly after it holds their output, in which `...` marks omitted lines. A comment such as
`<!-- needs SLURM -->` before an `sh` block names what the commands require.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[2] / "docs" / "getting-started"
QUICKSTART, METHODS = TUTORIALS = ("quickstart.md", "top-k-leaders-adaptive-batch.md")
_FILE = re.compile(r"^```(?:python|toml)\n# (\w+\.\w+)\n(.*?)^```", re.S | re.M)
_EXAMPLE = re.compile(r"^Save \[.*?\]\((\.\./examples/\w+\.py)\)", re.M)
_STEP = re.compile(
    r"^(?:<!-- needs (\w+) -->\n)?```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.S | re.M
)
_NUMBER = re.compile(r"\d+(?:[.,]\d+)*(?:e[-+]\d+)?(?: (?:ms|s|min|[kMG]?B)\b)?")


@dataclass(frozen=True)
class Step:
    """One block of commands, and the output that the page shows for it."""

    needs: str
    commands: list[str]
    shown: str


def read_files(page: str) -> dict[str, str]:
    """Return the files that the reader is told to save, by name."""
    text = (FOLDER / page).read_text()
    examples = [FOLDER / link for link in _EXAMPLE.findall(text)]
    return dict(_FILE.findall(text)) | {file.name: file.read_text() for file in examples}


def save_files(page: str, folder: Path) -> None:
    for name, text in read_files(page).items():
        (folder / name).write_text(text)


def read_steps(page: str) -> list[Step]:
    text = (FOLDER / page).read_text()
    steps = [
        Step(needs, commands.replace("\\\n", "").splitlines(), shown)
        for needs, commands, shown in _STEP.findall(text)
    ]
    assert sum(bool(step.shown) for step in steps) == text.count("```text"), "unchecked output"
    return steps


def full_example_commands() -> list[str]:
    """Return the commands that run all four methods in one job, without their comments."""
    (step,) = [step for step in read_steps(METHODS) if step.needs == "downloads"]
    return [line.partition(" #")[0].strip() for line in step.commands]


def _without_numbers(line: str) -> str:
    return " ".join(_NUMBER.sub("N", line).split())


def assert_output_matches(step: Step, output: str) -> None:
    """Check that the shown lines occur in the output in order, up to numbers and their units."""
    remaining = map(_without_numbers, output.splitlines())
    for line in step.shown.splitlines():
        if line != "..." and _without_numbers(line) not in remaining:
            raise AssertionError(f"{step.commands} did not print\n{line}\nbut:\n{output}")
