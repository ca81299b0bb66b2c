"""Checkpoint folders on disk: naming, manifest, verification, and finding the newest valid one.

    checkpoints/step-00000100/            a complete checkpoint; only ever created by a rename
        replicated.safetensors            tensors equal on all ranks, written by rank 0
        rank-00002.safetensors            rank 2's local tensors, and the shared ones it writes
        rank-00002.json                   rank 2's tensor index, and sizes and hashes of its files
        state.json                        step, world size, counters, tensor index
        manifest.json                     written last: size and sha256 of every file above
    checkpoints/step-00000200.tmp-3/      being written by attempt 3, or left over from a dead one
    checkpoints/step-00000200.end-3/      complete, but a resume ignores it until the script exits
    checkpoints/step-00000200.unused-3/   the same, but the script failed, and the run trained on
    checkpoints/step-00000100.old-3/      being replaced by attempt 3 (valid if there is no newer)
    checkpoints/step-00000050.del-3/      being deleted by attempt 3

This module verifies a checkpoint before any of it is used: every file of the format (safetensors
and JSON) must be in the manifest with the right size and sha256. Other programs' files are never
opened, and hpctrain never unpickles. Imports no torch or MPI.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from stat import S_ISDIR, S_ISREG
from typing import Any

from hpctrain.errors import DataError, UsageError, check_format_version
from hpctrain.runs.checkpoint.atomic_io import (
    file_mode,
    format_os_error,
    fsync_folder,
    raise_transient_read_errors,
    write_atomic,
)
from hpctrain.runs.checkpoint.hashing import CHUNK_BYTES, hash_chunks
from hpctrain.runs.find_runs import suggest_nearby_runs
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.runs.size_limited_read import read_with_size_limit

log = logging.getLogger(__name__)

FORMAT = "hpctrain-checkpoint"
VERSION = 1
"""The format version of a checkpoint's files but state.json. It is checked before anything else."""
STATE_VERSION = 6
"""The format version of state.json. It also rises when a training rule changes, so that no hpctrain
resumes a run under rules that it has left (`migrations/training_rules.py`).
"""
MANIFEST_FILE = "manifest.json"
STATE_FILE = "state.json"
REPLICATED_FILE = "replicated.safetensors"

_COMPLETE_RE = re.compile(r"step-(\d{8,})(\.old-\d+)?")
_WITHHELD_RE = re.compile(r"step-\d{8,}\.end-\d+")
_LEFTOVER_RE = re.compile(r"step-\d{8,}\.(tmp|del)-\d+")
_MEMBER_FILE_RE = re.compile(r"state\.json|replicated\.safetensors|rank-\d{5,}\.(json|safetensors)")

FileHasher = Callable[[Path], dict[str, Any]]
"""A replacement for `hash_file`, which may also cache the file's contents."""
FileCheck = Callable[[Path, dict[str, Any]], None]
"""A replacement for `check_files`, which may divide the work among the ranks."""


@dataclass(frozen=True)
class RejectedCheckpoint:
    """A damaged checkpoint that was skipped on resume: its folder name and what is wrong."""

    name: str
    reason: str


@dataclass(frozen=True)
class VerifiedCheckpoint:
    """The path, step and world size of a checkpoint whose file sizes and hashes have been checked.

    `rejected` lists the newer checkpoints that were skipped because they are damaged.
    """

    path: Path
    step: int
    size: int
    """The world size at which the checkpoint was written."""
    rejected: tuple[RejectedCheckpoint, ...] = ()


def step_folder_name(step: int) -> str:
    """Return the folder name of the checkpoint of `step`, such as "step-00000100"."""
    return f"step-{step:08d}"


def rank_file_stem(rank: int) -> str:
    """Return the stem of one rank's checkpoint file names, such as "rank-00002"."""
    return f"rank-{rank:05d}"


def writer_of(name: str) -> int:
    """Return the rank that writes the checkpoint file of this name."""
    return int(name.removeprefix("rank-").partition(".")[0]) if name.startswith("rank-") else 0


def list_checkpoints(folder: Path) -> list[Path]:
    """List the checkpoints that have a manifest, newest first, without verifying them.

    Raises:
        TransientIOError: The file system has failed.
    """
    with raise_transient_read_errors(folder):
        return [path for path in list_step_folders(folder) if file_mode(path / MANIFEST_FILE)]


def list_step_folders(folder: Path) -> list[Path]:
    """List the folders of published checkpoints, newest first, also those that a purge has emptied.

    Returns an empty list if the folder does not exist.

    Raises:
        TransientIOError: The file system has failed.
    """
    with raise_transient_read_errors(folder):
        paths = list(folder.iterdir()) if S_ISDIR(file_mode(folder)) else []
    order = []
    for path in paths:
        if match := _COMPLETE_RE.fullmatch(path.name):
            step, old_suffix = match.groups()
            # Of two checkpoints of the same step, the one without ".old" is newer and comes first.
            order.append((int(step), old_suffix is None, path))
    return [path for _, _, path in sorted(order, reverse=True)]


def find_newest_step(folder: Path) -> int:
    """Return the step of the newest complete checkpoint in a folder, or 0."""
    saved = list_checkpoints(folder)
    return int(saved[0].stem.removeprefix("step-")) if saved else 0


def hash_file(path: Path) -> dict[str, Any]:
    """Return a file's size and hash as `{"bytes": size, "sha256": hex digest}`."""
    with open(path, "rb", buffering=0) as file:
        return hash_chunks(iter(lambda: file.read(CHUNK_BYTES), b""))


def write_manifest(folder: Path, step: int, size: int, files: dict[str, Any]) -> None:
    """Write manifest.json, with the size and hash of every checkpoint file, atomically.

    Raises:
        OSError: The file cannot be written.
    """
    body = {"format": FORMAT, "version": VERSION, "step": step, "size": size, "files": files}
    text = json.dumps({**body, "sha256": _hash_manifest(body)}, indent=1)
    write_atomic(folder / MANIFEST_FILE, text.encode())


def check_files(folder: Path, files: dict[str, Any], hasher: FileHasher = hash_file) -> None:
    """Check files against their entries in a manifest, reading each once.

    Raises:
        DataError: A file is missing, truncated or changed. The message names the first.
    """
    for name in sorted(files):
        _check_size_and_hash(folder / name, files[name], hasher)


def verify_checkpoint(folder: Path, check: FileCheck = check_files) -> VerifiedCheckpoint:
    """Check every file of a checkpoint against the sizes and hashes in its manifest.

    Raises:
        DataError: A file is missing, truncated, changed or unlisted. The message names the first.
        NewerFormatError: A newer hpctrain wrote the checkpoint.
        TransientIOError: The file system has failed, which says nothing about the checkpoint.
    """
    file = folder / MANIFEST_FILE
    with raise_transient_read_errors(folder):
        manifest = _read_manifest(file)
        present = [path.name for path in folder.iterdir()]
    files: dict[str, Any] = manifest["files"]
    needed = {STATE_FILE, *(f"{rank_file_stem(rank)}.json" for rank in range(manifest["size"]))}
    needed |= set(filter(_MEMBER_FILE_RE.fullmatch, present))
    for name in sorted(needed | set(files)):
        if not _MEMBER_FILE_RE.fullmatch(name):
            raise DataError(
                f"{file}: lists {name!r}, which is not part of the format of a checkpoint"
            )
        if name not in files:
            raise DataError(f"{file}: does not list {name}, so that file cannot be verified")
    with warn_if_slow(f"checking {folder}"), raise_transient_read_errors(folder):
        check(folder, files)
    return VerifiedCheckpoint(folder, manifest["step"], manifest["size"])


def find_latest_checkpoint(
    folder: Path, check: FileCheck = check_files
) -> VerifiedCheckpoint | None:
    """Return the newest valid checkpoint, or None if the folder has no checkpoints. Rank 0 only.

    A damaged checkpoint is logged with its file and reason, and the next older one is tried.

    Raises:
        DataError: There are checkpoints, but all are damaged. The message lists them.
        NewerFormatError: A newer hpctrain wrote the newest undamaged checkpoint.
        TransientIOError: The file system has failed. No older checkpoint is tried.
    """
    rejected: list[RejectedCheckpoint] = []
    for path in list_step_folders(folder):
        try:
            valid = verify_checkpoint(path, check)
        except DataError as error:
            reason = str(error)
        except OSError as error:
            reason = f"{error.filename or path}: {format_os_error(error)}"
        else:
            return VerifiedCheckpoint(valid.path, valid.step, valid.size, tuple(rejected))
        rejected.append(RejectedCheckpoint(path.name, reason))
        log.warning("checkpoint %s is not used: %s", path.name, reason)
    if rejected:
        listing = "\n".join(f"  {entry.name}: {entry.reason}" for entry in rejected)
        raise DataError(
            f"{folder}: none of its {len(rejected)} checkpoints can be used:\n{listing}\n"
            "Restore one of them, or start a new run in another folder (--resume never --out DIR)."
        )
    return None


def find_checkpoint_at_path(path: Path, check: FileCheck = check_files) -> VerifiedCheckpoint:
    """Find and verify the checkpoint that a user-given path refers to.

    The path is either a checkpoint folder, or a training output folder whose newest valid
    checkpoint is used. That includes a withheld one, because a script may read or copy its run
    before it exits.

    Raises:
        UsageError: The path holds no checkpoint.
        DataError: The checkpoint is damaged.
    """
    with raise_transient_read_errors(path):
        is_folder = S_ISDIR(file_mode(path))
        has_manifest = S_ISREG(file_mode(path / MANIFEST_FILE))
    if is_folder and (_COMPLETE_RE.fullmatch(path.name) or has_manifest):
        return verify_checkpoint(path, check)
    for folder in (path / "checkpoints", path):
        if withheld := list_withheld(folder):
            return verify_checkpoint(withheld[0], check)
        if checkpoint := find_latest_checkpoint(folder, check):
            return checkpoint
    problem = "holds no checkpoint" if is_folder else "is no folder"
    raise UsageError(
        f"{path} {problem}; give a run folder, whose newest checkpoint is taken, or a checkpoint, "
        f"such as runs/a/checkpoints/{step_folder_name(100)}; {suggest_nearby_runs(path)}"
    )


def list_withheld(folder: Path) -> list[Path]:
    """List a folder's withheld final checkpoint. Every launch renames an earlier one."""
    with raise_transient_read_errors(folder):
        return [path for path in folder.glob("step-*") if _WITHHELD_RE.fullmatch(path.name)]


def remove_partial_checkpoints(folder: Path) -> None:
    """Delete half-written, half-deleted and emptied checkpoints. Rank 0 only.

    Call it only while no rank of this run is writing and no other process uses the folder.
    """
    if not folder.is_dir():
        return
    for path in sorted(folder.iterdir()):
        replaced = False
        if match := _COMPLETE_RE.fullmatch(path.name):
            step, old_suffix = match.groups()
            successor = folder / step_folder_name(int(step)) / MANIFEST_FILE
            replaced = bool(old_suffix) and successor.exists()
            with suppress(OSError):  # removes only a folder that a purge has emptied
                path.rmdir()
        if _LEFTOVER_RE.fullmatch(path.name) or replaced:
            shutil.rmtree(path, ignore_errors=True)


def finalize_checkpoint_folder(temporary: Path, step: int, attempt: int) -> None:
    """Rename a complete temporary checkpoint folder to its final name, durably. Rank 0 only.

    An older checkpoint of the same step, such as a rejected one, is replaced.

    Raises:
        OSError: The rename or the fsync fails.
    """
    fsync_folder(temporary)
    final = temporary.with_name(step_folder_name(step))
    if file_mode(final):  # a checkpoint of this step exists already
        old = final.with_name(f"{final.name}.old-{attempt}")
        final.rename(old)
        temporary.rename(final)
        # On NFS this fails while a reader has a file open. The next job removes what is left.
        with suppress(OSError):
            _delete_checkpoint(old, attempt)
    else:
        temporary.rename(final)
    fsync_folder(final.parent)


def prune_checkpoints(
    folder: Path, keep: int, attempt: int, rejected: Collection[str] = (), spared: str = ""
) -> None:
    """Delete all but the newest `keep` checkpoints, and never the one named `spared`. Rank 0 only.

    Those in `rejected` are neither counted nor deleted, since the user may want to inspect them.

    Raises:
        OSError: A checkpoint cannot be deleted.
    """
    valid = [path for path in list_checkpoints(folder) if path.name not in rejected]
    for path in valid[max(keep, 1) :]:  # the newest one always stays
        if path.name != spared:
            _delete_checkpoint(path, attempt)


def _delete_checkpoint(path: Path, attempt: int) -> None:
    # Renamed first: a kill half-way through must not leave a checkpoint that looks damaged.
    step = path.name.split(".")[0]
    trash = path.with_name(f"{step}.del-{attempt}")
    shutil.rmtree(trash, ignore_errors=True)
    path.rename(trash)
    shutil.rmtree(trash)


def _hash_manifest(body: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()


def _read_manifest(path: Path) -> dict[str, Any]:
    try:
        manifest = json.loads(read_with_size_limit(path))
        kind = manifest["format"]
        version = manifest["version"]
    except FileNotFoundError:
        raise DataError(f"{path}: is missing, so the checkpoint is not complete") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise DataError(f"{path}: is damaged ({error})") from None
    if kind != FORMAT:
        raise DataError(f"{path}: is damaged (format {kind!r}, not {FORMAT!r})")
    check_format_version(version, VERSION, path)
    if manifest.pop("sha256", None) != _hash_manifest(manifest):
        raise DataError(f"{path}: is damaged (its sha256 does not match)")
    return dict(manifest)


def _check_size_and_hash(path: Path, expected: dict[str, Any], hasher: FileHasher) -> None:
    if not S_ISREG(file_mode(path, follow_symlinks=False)):
        raise DataError(f"{path}: is missing or not a plain file")
    size_bytes = path.stat().st_size
    if size_bytes != expected["bytes"]:
        raise DataError(f"{path}: has {size_bytes} bytes; the manifest says {expected['bytes']}")
    if hasher(path)["sha256"] != expected["sha256"]:
        raise DataError(f"{path}: is damaged (its sha256 does not match the manifest)")
