"""Lists the files and folders that match `--checkpoints`, and parses their steps or epochs."""

from __future__ import annotations

import glob
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

TORN_FOLDER = "torn-checkpoints"
LARGE_SHARE = 0.1
"""A file is large if it has this share of the largest one's size."""
LOG_NAME = re.compile(r".*(\.(log|out|err|csv|jsonl|wandb)|log[^/]*\.txt|\.tfevents\.[^/]*)")
TEMPORARY_SUFFIXES = (".tmp", ".part")
_UNITS = {"epoch": "epoch|ep", "step": "steps?|iter|iteration|updates?"}
_NO_COUNTER = re.compile(r"\d+\.[\d.]*\d(e-?\d+)?|(?<![a-z])(v|version|rank|seed|run|fold)[-_]?\d+")
"""Metrics and other numbers that do not count a training's progress."""
_BARE_NUMBER = re.compile(r"(?:(?<![a-z\d=])|ckpt|checkpoint|model)(\d{1,9})(?![a-z\d])")
"""A number without a unit, as in checkpoint-500 or model7.pt, but not in resnet50 or acc=93."""


class Position(NamedTuple):
    """The training progress, such as a step or an epoch, parsed from a checkpoint's name."""

    unit: str = ""
    """The numbers' unit, such as "step", or "" without numbers. Units cannot be mixed."""
    numbers: tuple[int, ...] = ()
    others: tuple[int, ...] = ()
    """The numbers that follow, which may be a finer counter or the index of a shard."""


@dataclass
class Checkpoint:
    """A file or folder that matches the pattern. Its files are read once, on demand."""

    path: str
    pattern: Path

    @cached_property
    def all_files(self) -> dict[str, os.stat_result]:
        """The file itself, or the files below the folder without its logs."""
        paths = [self.path]
        if os.path.isdir(self.path):
            paths = [f"{top}/{name}" for top, _, names in os.walk(self.path) for name in names]
            paths = [path for path in paths if not LOG_NAME.fullmatch(path)]
        return stat_files(paths)

    @cached_property
    def files(self) -> dict[str, os.stat_result]:
        """`all_files` without the temporary files of a running save, which are never loaded."""
        return {
            path: file
            for path, file in self.all_files.items()
            if not path.endswith(TEMPORARY_SUFFIXES)
        }

    @cached_property
    def large_files(self) -> dict[str, os.stat_result]:
        limit = LARGE_SHARE * max((file.st_size for file in self.files.values()), default=0)
        return {path: file for path, file in self.files.items() if file.st_size >= limit}

    @cached_property
    def saved_ns(self) -> int:
        """The newest modification time of the large files; small files may be added much later."""
        files = self.large_files or self.all_files or stat_files([self.path])
        return max((file.st_mtime_ns for file in files.values()), default=0)

    @property
    def open_parts(self) -> list[str]:
        """The components of the path that were matched by a wildcard."""
        return [part for part in self.path.split("/") if part not in self.pattern.parts]

    @cached_property
    def position(self) -> Position:
        for part in reversed(self.open_parts):
            name = part.lower()
            if position := _parse_labeled_numbers(name):
                return position
            numbers = _BARE_NUMBER.findall(_NO_COUNTER.sub("", name))
            pattern_without_ranges = re.sub(r"\[.*?\]", "*", self.pattern.name)  # such as [0-9]
            for constant in _BARE_NUMBER.findall(pattern_without_ranges):
                if constant in numbers:  # as in vit_b_16_*.pt
                    numbers.remove(constant)
            # Several numbers in a name may be a date, and a number in an enclosing folder's name
            # may be a job id. Neither is a counter.
            may_count = self.path.endswith(part) or re.search("checkpoint|ckpt", name)
            if len(numbers) == 1 and may_count:
                return Position("number", (int(numbers[0]),))
        return Position(others=_parse_other_numbers(self.path))


def list_checkpoints(pattern: str) -> dict[str, Checkpoint]:
    """Return the matches by path, without temporary files and logs. It opens no match."""
    pattern = os.path.expanduser(pattern)
    template = Path(pattern)
    checkpoints = {}
    for path in map(Path, glob.glob(pattern, recursive=True)):
        is_log = LOG_NAME.fullmatch(path.name) and not LOG_NAME.fullmatch(pattern)
        if not (is_log or path.suffix in TEMPORARY_SUFFIXES or TORN_FOLDER in path.parts):
            checkpoints[str(path)] = Checkpoint(str(path), template)
    return checkpoints


def stat_files(paths: list[str]) -> dict[str, os.stat_result]:
    """Return the status of those paths that still exist."""
    files = {}
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):
            files[path] = os.stat(path)
    return files


def _parse_labeled_numbers(name: str) -> Position | None:
    labeled = {}
    end = 0
    for unit, labels in _UNITS.items():
        for found in re.finditer(rf"(?<![a-z])(?:{labels})[-_= ]?(\d+)", name):
            labeled[unit] = int(found[1])
            end = max(end, found.end())
    if not labeled:
        return None
    return Position(" ".join(labeled), tuple(labeled.values()), _parse_other_numbers(name[end:]))


def _parse_other_numbers(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", _NO_COUNTER.sub("", text))))
