"""Which run folder a start uses: a new one, or one to continue. Local, on rank 0 alone."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.lock.lease import CLAIMS, newest
from hpctrain.runs.metrics.reverse_reader import newest_first
from hpctrain.runs.run_folder import RunFolder, cannot_write, log_path
from hpctrain.runs.status import Status, is_running, read_status

RUNS = Path("runs")
"""The folder of runs that have no `--out`."""


@dataclass(frozen=True)
class FolderChoice:
    """The folder a start uses."""

    folder: RunFolder
    resumes: bool
    """Whether it holds a checkpoint to continue from (not verified yet)."""
    note: str
    """One sentence for the person who started the run."""


def choose(
    name: str,
    out: Path | None,
    resume: str,
    base: Path = RUNS,
    busy: Collection[Path] = (),
) -> FolderChoice:
    """Choose and create the run folder. Local: rank 0 only, the caller broadcasts the result.

    Another job may have the folder: whoever claims it (lease.py) chooses again under the claim.

    Args:
        name: names a new folder `base/name-NNN` (next free number).
        out: `--out`.
        resume: "never": a new run, also where one failed before its first step. "auto": continues
            `out`, or without it the newest `base/name-NNN` that is not complete, not running, and
            has a checkpoint; else a new run. Otherwise a run folder to continue.
        base: where numbered folders are.
        busy: those that living jobs have; "auto" passes them over.

    Raises:
        UsageError: the folder does not fit `resume`, or a run of a release without claims is
            still running in it.
        NewerFormat: a newer hpctrain wrote it.
        WriteError: the folder cannot be created.
    """
    if resume not in ("auto", "never"):
        return _continue_named(Path(resume), out)
    if out is None:
        old = newest_unfinished(name, base, busy) if resume == "auto" else None
        if old is not None:
            return _opened(old, True, f"continues {old}")
        new = _create_numbered(name, base)
        why = f"; nothing unfinished to continue in {base}" if resume == "auto" else ""
        return FolderChoice(RunFolder(new), False, f"new run {new}{why}")
    try:
        taken = out.exists() and (not out.is_dir() or any(map(_is_content, os.listdir(out))))
    except OSError as error:
        raise cannot_write(out, error) from None
    if taken and not _is_run(out):
        raise UsageError(f"--out {out}: exists and is no run folder; give a new or empty one")
    if taken and resume == "never" and not _failed_at_start(out):
        raise UsageError(
            f"--out {out}: already holds a run; continue it with --resume auto, or give another "
            "folder (or remove this one)"
        )
    if taken and has_checkpoint(out):
        return _opened(out, True, f"continues {out}")
    if taken and _has_saved(out):
        raise UsageError(
            f"--out {out}: the checkpoints of this run are gone, so nothing can go on from there; "
            "give a new folder, or remove this one"
        )
    _create(out)
    return _opened(out, False, f"new run {out}")


def _is_content(name: str) -> bool:
    """Return whether a folder with this entry is not empty: file managers leave hidden files."""
    return not name.startswith(".") and name.lower() not in (CLAIMS, "thumbs.db", "desktop.ini")


def has_checkpoint(path: Path) -> bool:
    """Whether a run folder holds a complete checkpoint, not verified. Local."""
    folders = manifest.checkpoints(path / "checkpoints")
    return any((folder / manifest.MANIFEST).exists() for folder in folders)


def _has_saved(path: Path) -> bool:
    """Whether a run without checkpoints once had some; a complete one may have saved none."""
    record = RunFolder(path).metrics
    if record.exists():
        return any(b'"ok": true' in line for _, line in newest_first(record, b'"checkpoint"'))
    status = read_status(path)  # a script's own loop has no record, and saves at its end
    return status is not None and status.state in ("complete", "stopped") and status.step > 0


def _is_run(path: Path) -> bool:
    # A start that was killed right after its claim can be continued all the same. Checkpoints alone
    # are what a backup keeps, or a save leaves of a folder that was removed.
    marks = (path / "status.json", path / "config.toml", log_path(path, 0))
    return any(mark.exists() for mark in marks) or newest(path) > 0 or has_checkpoint(path)


def _failed_at_start(path: Path) -> bool:
    """Whether a run ended with an error before its first step: the corrected one may go there."""
    status = read_status(path)
    failed = status is not None and (status.state, status.step) == ("failed", 0)
    return failed and not has_checkpoint(path)


def _continue_named(path: Path, out: Path | None) -> FolderChoice:
    if out is not None and out.resolve() != path.resolve():
        raise UsageError(f"--resume {path} continues in that folder; leave --out {out} away")
    if not path.is_dir() or not has_checkpoint(path):
        raise UsageError(
            f"--resume {path}: not a run folder with a checkpoint; give the folder that holds "
            "config.toml and checkpoints/, or auto, or never"
        )
    return _opened(path, True, f"continues {path}")


def _opened(path: Path, resumes: bool, note: str) -> FolderChoice:
    status = read_status(path)
    if status and _guards(status):
        raise UsageError(
            f"{path}: this run is still running (process {status.pid} on {status.host}); stop it "
            f"with `hpctrain stop {path}`, or give another folder with --out"
        )
    # Without a status its claims count the starts: temporary files of a dead one keep their names.
    attempt = status.attempt + 1 if status else max(newest(path), 1)
    again = f", attempt {attempt}" if attempt > 1 else ""
    return FolderChoice(RunFolder(path, attempt), resumes, note + again)


def _guards(status: Status) -> bool:
    """Whether status.json alone says that a run is going on: its release made no claims."""
    return status.format is None and bool(is_running(status))


def _numbered(name: str, base: Path) -> list[tuple[int, Path]]:
    pattern = re.compile(re.escape(name) + r"-(\d{3,})")
    paths = base.iterdir() if base.is_dir() else ()
    matches = [(pattern.fullmatch(path.name), path) for path in paths]
    return sorted(((int(match[1]), path) for match, path in matches if match), reverse=True)


def newest_unfinished(name: str, base: Path, busy: Collection[Path] = ()) -> Path | None:
    """Return the newest numbered run in `base` that can be resumed and is not `busy`. Local."""
    for _, path in _numbered(name, base):
        status = read_status(path)
        unfinished = not status or (status.state != "complete" and not _guards(status))
        if unfinished and path not in busy and has_checkpoint(path):
            return path
    return None


def _create_numbered(name: str, base: Path) -> Path:
    taken = _numbered(name, base)
    number = taken[0][0] + 1 if taken else 1
    while True:
        path = base / f"{name}-{number:03d}"
        try:
            base.mkdir(parents=True, exist_ok=True)
            os.mkdir(path)
        except FileExistsError:
            if not base.is_dir():
                raise UsageError(f"{base}: is not a folder; give a place with --out") from None
            number += 1  # another start took it between our look and now
        except OSError as error:
            raise cannot_write(path, error) from None
        else:
            return path


def _create(path: Path) -> None:
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise cannot_write(path, error) from None
