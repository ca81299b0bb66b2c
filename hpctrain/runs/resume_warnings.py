"""Warns about state that a script would lose on resume, and stores the warnings in warnings.json.

Imports no torch.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection
from pathlib import Path

from hpctrain.errors import UsageError, warn_user
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic
from hpctrain.runs.size_limited_read import read_with_size_limit

log = logging.getLogger(__name__)

WARNINGS_FILE = "warnings.json"
FORMAT = 1
CATEGORIES = (
    "scheduler",
    "scaler",
    "average",
    "hook",
    "optimizer",
    "state",
    "data",
    "dataset",
    "changed",
    "gradients",
    "pause",
)
"""The names that `track(ignore_warnings=...)` accepts (docs/guides/training-scripts.md)."""


def parse_ignored_categories(ignored: Collection[str] | bool) -> set[str]:
    """Return the categories that `ignore_warnings` names, or raise `UsageError`."""
    if isinstance(ignored, bool):
        ignored = CATEGORIES if ignored else ()
    names = {ignored} if isinstance(ignored, str) else set(ignored)
    if unknown := names - set(CATEGORIES):
        raise UsageError(
            f"track(ignore_warnings=...): {', '.join(sorted(map(repr, unknown)))} is unknown. "
            f"Give True, or a list with some of {', '.join(CATEGORIES)}"
        )
    return names


class ResumeWarnings:
    """Warns the user about state of a training script that would be lost on resume.

    Each warning is printed once per training run and saved for `hpctrain status`. Every method is
    local.

    Args:
        ignored: The categories that the user has switched off, or True for all of them.
        rank: This process's rank. Only rank 0 reports.

    Raises:
        UsageError: A category is unknown.
    """

    def __init__(self, ignored: Collection[str] | bool, rank: int) -> None:
        self._ignored = parse_ignored_categories(ignored)
        self._rank = rank
        self._folder: Path | None = None
        self._reported: list[tuple[str, str]] = []

    def load_earlier_warnings(self, folder: Path) -> None:
        """Load the warnings printed before this restart, so that they are not repeated.

        They are read from the training output folder, which this job must have locked.
        """
        if self._rank == 0:
            earlier = read_resume_warnings(folder)
            self._folder = folder
            self._reported = [
                (category, text) for category, text in earlier if category not in self._ignored
            ]
            if self._reported != earlier:
                self._write_warnings_file()

    def is_ignored(self, category: str) -> bool:
        """Return True if the user has switched a category off, which also lifts its refusals."""
        assert category in CATEGORIES, category
        return category in self._ignored

    def warn(self, category: str, text: str) -> None:
        """Warn that something will differ after resuming from a checkpoint.

        Nothing is printed if the category is ignored or the warning is a repeat. Call
        `load_earlier_warnings` first.

        Args:
            category: One of `CATEGORIES`.
            text: What differs after a resume and what to do about it, without a final period.
        """
        assert category in CATEGORIES, category
        if self._rank != 0 or category in self._ignored or (category, text) in self._reported:
            return
        self._reported.append((category, text))
        warn_user(f'warning: {text}. (To silence this: ignore_warnings=["{category}"])')
        log.info("warning: %s", text)
        self._write_warnings_file()

    def _write_warnings_file(self) -> None:
        assert self._folder is not None
        _write_warnings(self._folder, self._reported)


def add_resume_warning(folder: Path, category: str, text: str) -> None:
    """Save a run's warning for `hpctrain status`, unless it is there. Rank 0 only."""
    earlier = read_resume_warnings(folder)
    if (category, text) not in earlier:
        _write_warnings(folder, [*earlier, (category, text)])


def _write_warnings(folder: Path, warnings: list[tuple[str, str]]) -> None:
    entries = [{"category": category, "text": text} for category, text in warnings]
    content = json.dumps({"format": FORMAT, "warnings": entries}, indent=1)
    try:
        write_atomic(folder / WARNINGS_FILE, content.encode())
    except OSError as error:  # the warning has been printed, and training can continue
        log.warning("%s was not written: %s", WARNINGS_FILE, format_os_error(error))


def read_resume_warnings(folder: Path) -> list[tuple[str, str]]:
    """Return the saved warnings about state that a training script would lose on resume.

    Each is a (category, text) pair. The list is empty if warnings.json cannot be read.
    """
    try:
        entries = json.loads(read_with_size_limit(folder / WARNINGS_FILE))["warnings"]
        return [(str(entry["category"]), str(entry["text"])) for entry in entries]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return []
