"""Finds the run folder of a script where an earlier release has put it."""

from __future__ import annotations

from pathlib import Path

from hpctrain.runs.lock.select_run_folder import RUNS_DIR, find_resumable_run, has_checkpoint


def find_legacy_run_dir(name: str, folder: Path | None, start: Path) -> Path | None:
    """Return an output directory to resume from in the place that release 0.2.0 used, or None.

    If the script had changed its working directory, that release created it below the new directory
    rather than the initial one (`start`).
    """
    if folder is None:
        has_current = find_resumable_run(name, start / RUNS_DIR)
        return None if has_current else find_resumable_run(name, RUNS_DIR)
    if not folder.is_relative_to(start) or has_checkpoint(folder):
        return None
    relative = folder.relative_to(start)
    return relative if has_checkpoint(relative) else None
