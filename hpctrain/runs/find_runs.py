"""Finds run folders on disk and gives them unique display names. Imports no torch or MPI."""

from __future__ import annotations

import glob
import os
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs.text_escaping import escape_to_single_line

METRICS_FILE = "metrics.jsonl"
_MAX_SUGGESTIONS = 8
_MAX_DEPTH = 3
"""The number of folder levels that are searched. runs/cv/1 is two levels below runs."""


def find_run_folders(root: Path, *markers: str, depth: int = _MAX_DEPTH) -> list[Path]:
    """Search below `root` for the output folders of training runs, and return them sorted.

    A folder counts as one if it contains one of the `markers` files.

    The search does not descend into a folder that matches.
    """
    runs: list[Path] = []
    try:
        names = sorted(entry.name for entry in os.scandir(root) if entry.is_dir())
    except OSError:  # such as another user's folder
        return runs
    for name in names:
        path = root / name
        if any(os.path.exists(path / marker) for marker in markers):  # False if unreadable
            runs.append(path)
        elif depth > 1 and path.suffix != ".job" and not name.startswith("."):
            runs += find_run_folders(path, *markers, depth=depth - 1)
    return runs


def expand_run_folder_patterns(
    patterns: Iterable[str | os.PathLike[str]],
) -> tuple[list[Path], list[Path]]:
    """Expand paths and glob patterns to the output folders of training runs.

    Only folders with a readable metrics file count as runs.

    Args:
        patterns: Run folders, folders of runs, and patterns such as "runs/*".

    Returns:
        Those run folders, each once, and the folders without a readable metrics.jsonl.

    Raises:
        UsageError: A path does not exist, or no run has metrics. The message suggests runs nearby.
    """
    resolved: list[Path] = []
    skipped: list[Path] = []
    for text in patterns:
        pattern = Path(text).expanduser()
        folders = [pattern]
        if not pattern.exists():
            folders = [Path(folder) for folder in sorted(glob.glob(str(pattern), recursive=True))]
            if not folders:
                raise UsageError(f"{text}: does not exist; {suggest_nearby_runs(pattern)}")
        for folder in folders:
            is_run = os.path.isfile(folder / METRICS_FILE)
            runs = [folder] if is_run else find_run_folders(folder, METRICS_FILE)
            readable = [run for run in runs if _is_readable(run / METRICS_FILE)]
            resolved += readable
            skipped += [run for run in runs if run not in readable]
            if not runs and folder.suffix != ".job" and folder.is_dir():
                skipped.append(folder)
    if not resolved:
        missing = ", ".join(map(escape_to_single_line, skipped)) or "nothing given"
        hint = suggest_nearby_runs(Path(missing))
        raise UsageError(f"{missing}: no run with a metrics.jsonl; {hint}")
    by_real_path = {path.resolve(): path for path in resolved}
    return list(by_real_path.values()), skipped


def _is_readable(file: Path) -> bool:
    try:
        file.open("rb").close()
    except OSError:  # such as another user's file
        return False
    return True


def suggest_nearby_runs(path: Path) -> str:
    """List existing training runs near a mistyped path, as a hint for an error message.

    It names the newest run folders in `path`, its parent or ./runs.
    """
    folders = dict.fromkeys([path, path.parent, Path("runs")])
    files = [p for folder in folders if folder.is_dir() for p in folder.glob("*/status.json")]
    newest = sorted(files, key=lambda file: file.stat().st_mtime, reverse=True)
    runs = list(dict.fromkeys(escape_to_single_line(file.parent) for file in newest))
    return f"runs nearby: {', '.join(runs[:_MAX_SUGGESTIONS])}" if runs else "no runs are nearby"


def unique_run_names(runs: Sequence[Path]) -> list[str]:
    """Return a short, unique display name for each training run's folder.

    It is the folder's name, preceded by as many parent folders as make it unique.

    Args:
        runs: Distinct run folders.
    """
    parts = [run.resolve().parts for run in runs]
    depths = [1] * len(parts)
    while True:
        names = ["/".join(path[-n:]) for path, n in zip(parts, depths, strict=True)]
        counts = Counter(names)
        # A name that is not unique yet gets one more parent folder, if it has one.
        longer = [
            n + 1 if counts[name] > 1 and n < len(path) else n
            for name, path, n in zip(names, parts, depths, strict=True)
        ]
        if longer == depths:
            return names
        depths = longer
