"""Selects the run folder for a launch: a new one, or one to resume. Runs on rank 0 only."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from stat import S_ISDIR

from hpctrain.errors import UsageError, warn_user
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import file_mode
from hpctrain.runs.experiment.launch_record import Launch
from hpctrain.runs.experiment.matching import choose_own_run
from hpctrain.runs.lock.lease import LEASES_DIR, latest_lock_number
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.run_folder import RunFolder, make_write_error, rank_log_file
from hpctrain.runs.status import read_status

RUNS_DIR = Path("runs")
"""The parent folder of the runs that are launched without `--out`."""


@dataclass(frozen=True)
class SelectedRunFolder:
    """The output folder chosen for a training launch, and whether it has a checkpoint to resume."""

    folder: RunFolder
    resumes: bool
    """True if the folder holds a checkpoint to resume from, which is not verified yet."""
    note: str
    """A one-line description of the choice, for the user."""


def select_run_folder(
    name: str,
    out: Path | None,
    resume: str,
    base: Path = RUNS_DIR,
    busy: Collection[Path] = (),
    launch: Launch | None = None,
) -> SelectedRunFolder:
    """Select the run folder from `--out` and `--resume`, and create it if needed. Rank 0 only.

    The caller broadcasts the result. Another job may still be using the folder, so the caller
    acquires the lease (lease.py) and then selects again.

    Args:
        name: A new folder is called `base/name-NNN`, with the next free number.
        out: The value of `--out`.
        resume: "never" starts a new run, also in a folder whose run failed before its first step.
            "auto" resumes `out`, or without it the newest `base/name-NNN` that has a checkpoint and
            is neither complete nor running; else it starts a new run. Any other value is a run
            folder to resume.
        base: The parent of the numbered folders.
        busy: Folders that running jobs hold; "auto" skips them.
        launch: Without `out`, "auto" resumes only a run of this launch's experiment.

    Raises:
        UsageError: The folder does not match `resume`.
        NewerFormatError: A newer hpctrain wrote the folder.
        WriteError: The folder cannot be created.
    """
    if resume not in ("auto", "never"):
        return _select_folder_to_resume(Path(resume), out)
    if out is None:
        earlier = [path for _, path in _list_numbered_runs(name, base)]
        resumable = list_resumable_runs(earlier, busy) if resume == "auto" else []
        old = choose_own_run(launch or Launch(), earlier, resumable)
        if old is not None:
            return _select_for_next_launch(old, resumes=True, note=f"continues {old}")
        if resume == "auto" and earlier:
            warn_if_purged(earlier[0])
        new = _create_numbered_folder(name, base)
        has_searched_in_vain = resume == "auto" and not resumable
        hint = f"; nothing unfinished to continue in {base}" if has_searched_in_vain else ""
        return SelectedRunFolder(RunFolder(new), resumes=False, note=f"new run {new}{hint}")
    try:
        mode = file_mode(out)
        exists = mode != 0
        occupied = any(map(_is_user_file, os.listdir(out))) if S_ISDIR(mode) else exists
    except OSError as error:
        raise make_write_error(out, error) from None
    if occupied and not _is_run_folder(out):
        raise UsageError(f"--out {out}: exists and is not a run folder; give a new or empty one")
    if occupied and resume == "never" and not _failed_before_first_step(out):
        raise UsageError(
            f"--out {out}: already holds a run; continue it with --resume auto, or give another "
            "folder (or remove this one)"
        )
    if occupied and has_checkpoint(out):
        return _select_for_next_launch(out, resumes=True, note=f"continues {out}")
    if occupied and _ever_wrote_checkpoint(out):
        raise UsageError(
            f"--out {out}: the checkpoints of this run are gone, so it cannot be resumed; "
            "give a new folder, or remove this one"
        )
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise make_write_error(out, error) from None
    return _select_for_next_launch(out, resumes=False, note=f"new run {out}")


def _is_user_file(name: str) -> bool:
    """Return True unless a folder entry is hidden, a file manager's file or the lease folder."""
    return not name.startswith(".") and name.lower() not in (LEASES_DIR, "thumbs.db", "desktop.ini")


def has_checkpoint(path: Path) -> bool:
    """Return True if the run folder holds a complete checkpoint, without verifying it."""
    return bool(manifest.list_checkpoints(path / "checkpoints"))


def warn_if_purged(path: Path) -> None:
    """Warn if a run has no checkpoint, but still has the folder of one."""
    with suppress(PermissionError):  # a colleague's run
        emptied = manifest.list_step_folders(path / "checkpoints")
        if emptied and not has_checkpoint(path):
            warn_user(
                f"warning: the files of {emptied[0]} are gone, as after a purge of scratch space. "
                "That run cannot be resumed, so the training starts over"
            )


def _ever_wrote_checkpoint(path: Path) -> bool:
    """Return True if the run once wrote a checkpoint. A completed run may have written none."""
    checkpoints = RunFolder(path).checkpoints
    if manifest.list_withheld(checkpoints) or any(checkpoints.glob("step-*.unused-*")):
        return False  # its only one does not count, because the script has failed
    metrics_path = RunFolder(path).metrics
    if file_mode(metrics_path):
        lines = read_lines_reversed(metrics_path, b'"checkpoint"')
        return any(b'"ok": true' in line for _, line in lines)
    status = read_status(path)  # a custom loop may log no metrics, but checkpoints at its end
    return status is not None and status.state in ("complete", "stopped") and status.step > 0


def _is_run_folder(path: Path) -> bool:
    # A lease alone marks a run folder, since the launch may have been killed right after locking.
    # So do checkpoints alone, which may come from a backup, or be left from a folder that was
    # removed during a checkpoint write.
    # A config.toml or an unreadable status.json may be the user's own, and must not be replaced.
    has_log = rank_log_file(path, 0).exists()
    has_status = read_status(path) is not None
    return has_log or has_status or latest_lock_number(path) > 0 or has_checkpoint(path)


def _failed_before_first_step(path: Path) -> bool:
    """Return True if the run failed before its first step, so a new run may reuse the folder."""
    status = read_status(path)
    failed = status is not None and (status.state, status.step) == ("failed", 0)
    return failed and not has_checkpoint(path)


def _select_folder_to_resume(path: Path, out: Path | None) -> SelectedRunFolder:
    """Select the run folder that `--resume PATH` names, after checking that it has a checkpoint."""
    if out is not None and out.resolve() != path.resolve():
        raise UsageError(f"--resume {path} continues in that folder; omit --out {out}")
    if not path.is_dir() or not has_checkpoint(path):
        raise UsageError(
            f"--resume {path}: not a run folder with a checkpoint; give the folder that holds "
            "config.toml and checkpoints/, or use --resume auto or --resume never"
        )
    return _select_for_next_launch(path, resumes=True, note=f"continues {path}")


def _select_for_next_launch(path: Path, resumes: bool, note: str) -> SelectedRunFolder:
    """Return `path` as the output folder of this launch, with its restart counter incremented."""
    status = read_status(path)
    # Without status.json, count leases: a dead attempt's temporary file names must not be reused.
    attempt = status.attempt + 1 if status else max(latest_lock_number(path), 1)
    suffix = f", attempt {attempt}" if attempt > 1 else ""
    return SelectedRunFolder(RunFolder(path, attempt), resumes, note + suffix)


def compile_numbered_name(name: str) -> re.Pattern[str]:
    """Return the pattern of `name-NNN`, whose group is the number."""
    return re.compile(re.escape(name) + r"-(\d{3,})")


def _list_numbered_runs(name: str, base: Path) -> list[tuple[int, Path]]:
    """Return the number and path of every `base/name-NNN` folder, highest number first."""
    pattern = compile_numbered_name(name)
    paths = base.iterdir() if S_ISDIR(file_mode(base)) else ()
    matches = [(pattern.fullmatch(path.name), path) for path in paths]
    return sorted(((int(match[1]), path) for match, path in matches if match), reverse=True)


def find_resumable_run(name: str, base: Path) -> Path | None:
    """Return the newest `base/name-NNN` folder of an unfinished run with a checkpoint, or None."""
    runs = [path for _, path in _list_numbered_runs(name, base)]
    return next(iter(list_resumable_runs(runs, busy=())), None)


def list_resumable_runs(runs: Sequence[Path], busy: Collection[Path]) -> list[Path]:
    """Return the unfinished runs with a checkpoint, except busy and a colleague's private ones."""
    resumable = []
    for path in runs:
        with suppress(PermissionError):
            if path in busy or not has_checkpoint(path):
                continue
            status = read_status(path)
            if status is None or status.state != "complete":
                resumable.append(path)
    return resumable


def _create_numbered_folder(name: str, base: Path) -> Path:
    existing = _list_numbered_runs(name, base)
    number = max((taken for taken, _ in existing), default=0) + 1
    while True:
        path = base / f"{name}-{number:03d}"
        try:
            base.mkdir(parents=True, exist_ok=True)
            os.mkdir(path)
        except FileExistsError:
            if not base.is_dir():
                raise UsageError(
                    f"{base}: is not a folder, so no run can be created in it; choose a run folder "
                    "with --out"
                ) from None
            number += 1  # another launch created it after the listing
        except OSError as error:
            raise make_write_error(path, error) from None
        else:
            return path
