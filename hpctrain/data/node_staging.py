"""Stages a dataset on each node's local disk before training (`data.stage`).

Training rereads the files in every epoch, and many small reads from many ranks are the worst load
for a shared file system. Files that an earlier or interrupted job copied are not copied again.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.atomic_file import replace_atomically
from hpctrain.data.config import OnDisk
from hpctrain.data.file_io import walk_following_links
from hpctrain.data.file_patterns import base_folder, list_matches
from hpctrain.data.required_files import find_required_files
from hpctrain.errors import ConfigError, DataError
from hpctrain.host.private_tmpdir import make_private_dir
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero
from hpctrain.units import format_bytes, format_duration

_TMP_PREFIX = ".staging-"
"""Name prefix of a partly copied file, which the copying process keeps locked."""
_COPY_THREADS = 8
"""Number of concurrent copies, which hides the latency of a shared file system."""
_LOG_INTERVAL_S = 10.0


def stage_data_to_local_disk(source: Any, node: Communicator, log: Callable[[str], None]) -> Any:
    """Copy the data files to node-local storage and return a config that points to the copies.

    Collective over the node; its first rank copies.

    Args:
        source: The [data] section; returned unchanged if `stage` is not set.
        node: The ranks of one node.
        log: Prints a progress message.

    Raises:
        ConfigError: `stage` uses a variable that is unset on this node, or lies inside the data.
        DataError: A file is missing or cannot be copied, or the disk is too small.
    """
    if not isinstance(source, OnDisk) or not source.stage:
        return source

    def copy_all() -> dict[str, str]:
        folder = _resolve_stage_dir(source.stage)
        files = find_required_files(source)
        distinct = dict.fromkeys(files.values())  # several variables may be in the same files
        copies = {path: _copy_to_stage_dir(path, folder, log) for path in distinct}
        return {key: str(copies[path]) for key, path in files.items()}

    return source.with_data_file_paths(run_on_rank_zero(node, copy_all))


def _resolve_stage_dir(stage: str) -> Path:
    path = Path(os.path.expandvars(stage)).expanduser()
    if "$" in str(path):
        raise ConfigError(
            f'data.stage = "{stage}": the variable is not set on {os.uname().nodename}; name a '
            "folder on a disk of the node, or drop the key"
        )
    return path.absolute()


def _copy_to_stage_dir(source: Path, stage: Path, log: Callable[[str], None]) -> Path:
    """Copy a file, a folder or a pattern's files to the node's disk, and return the new path.

    The copy lies in a directory under `stage` that only this user can open.
    """
    if source.resolve() in (stage.resolve(), *stage.resolve().parents):
        raise ConfigError(
            f"data.stage: {stage} is inside the data folder {source}, so the data would be copied "
            "into themselves; set data.stage to a folder outside of it"
        )
    digest = hashlib.sha256(os.fsencode(source.absolute())).hexdigest()[:12]
    try:
        private = make_private_dir(stage, f"hpctrain-data-{digest}")
        src = base_folder(source)
        dst = private / "files"
        target = dst / source.relative_to(src)
        listing = _list_files_by_folder(src, list_matches(source))
        _prepare_stage_dir(dst, listing, private / "copied.jsonl")
        names = (Path(folder, name) for folder in listing for name in listing[folder])
        pending = [name for name in names if not _is_copy_up_to_date(src / name, dst / name)]
        sizes = {name: (src / name).stat().st_size for name in pending}
        total = sum(sizes.values())
        size = format_bytes(total)
        free = shutil.disk_usage(private).free
        if total > free:
            raise DataError(
                f"data.stage: {source} needs {size} more on {os.uname().nodename}, and "
                f"{stage} has {format_bytes(free)} free; name a larger disk, or drop the key"
            )
        started = logged = time.monotonic()
        done = 0
        with ThreadPoolExecutor(_COPY_THREADS) as pool:
            jobs = {pool.submit(_copy_atomically, src / name, dst / name): name for name in pending}
            try:
                for job in as_completed(jobs):
                    job.result()
                    done += sizes[jobs[job]]
                    if time.monotonic() - logged > _LOG_INTERVAL_S:
                        logged = time.monotonic()
                        log(f"data.stage: {format_bytes(done)} of {size} copied")
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise
        elapsed = format_duration(time.monotonic() - started)
        log(f"data.stage: {len(pending)} file(s), {size}, copied to {target} in {elapsed}")
    except OSError as error:
        raise DataError(f"data.stage: {source} cannot be copied to {stage}: {error}") from error
    return target


def _list_files_by_folder(base: Path, matches: Sequence[str]) -> dict[str, list[str]]:
    """Return the names of the matching files and of those in matching folders, by directory.

    The matches and the directories are relative to `base`.
    """
    listing: dict[str, list[str]] = {}
    for match in map(Path, matches):
        if (base / match).is_dir():
            for parent, _, names in walk_following_links(base / match):
                listing[os.path.relpath(parent, base)] = names
        else:
            listing.setdefault(str(match.parent), []).append(match.name)
    return listing


def _prepare_stage_dir(copy: Path, listing: Mapping[str, Sequence[str]], manifest: Path) -> None:
    """Prepare the node-local folder to which a dataset is copied.

    It creates the subdirectories and deletes previously copied files that the source no longer has.

    Otherwise nodes with and without an earlier copy would train on different samples.

    Args:
        copy: The directory of the staged copy.
        listing: The source's file names by directory, relative to `copy`.
        manifest: Lists every file ever copied, one per line. Nothing else is deleted.

    Raises:
        DataError: `copy` holds a file that staging did not put there.
    """
    existing = list(os.walk(copy, topdown=False))
    expected = {os.path.normpath(f"{sub}/{name}") for sub in listing for name in listing[sub]}
    copied = set()
    # Read the manifest after the scan: a concurrent job lists a file before it creates it.
    with manifest.open("a+") as file:
        file.seek(0)
        for line in file:
            with suppress(ValueError):  # An interrupted job may have left a truncated line.
                copied.add(json.loads(line))
        file.writelines(f"\n{json.dumps(name)}" for name in sorted(expected - copied))
    for parent, folders, names in existing:
        for path in (Path(parent, name) for name in names):
            name = os.path.relpath(path, copy)
            if path.name.startswith(_TMP_PREFIX):
                if _is_abandoned_partial_copy(path):
                    path.unlink(missing_ok=True)
            elif name not in copied:
                raise _unexpected_file_error(path)
            elif name not in expected:
                path.unlink(missing_ok=True)
        for path in (Path(parent, name) for name in folders):
            if path.is_symlink():
                raise _unexpected_file_error(path)
        if os.path.relpath(parent, copy) not in listing:
            with suppress(OSError):  # A folder that is not empty stays.
                os.rmdir(parent)
    for sub in listing:
        (copy / sub).mkdir(parents=True, exist_ok=True)


def _unexpected_file_error(path: Path) -> DataError:
    return DataError(
        f"data.stage: {path} lies in a copy of the data and was not copied by hpctrain; move it "
        "away, or name another folder"
    )


def _is_copy_up_to_date(source: Path, target: Path) -> bool:
    """Return True if `target` exists with the size and modification time of `source`."""
    if not target.exists():
        return False
    original = source.stat()
    copy = target.stat()
    # Lustre cuts times to whole seconds, and other file systems to other powers of ten.
    resolution_ns = max(10**n for n in range(10) if copy.st_mtime_ns % 10**n == 0)
    cut_ns = original.st_mtime_ns - copy.st_mtime_ns
    return original.st_size == copy.st_size and 0 <= cut_ns < resolution_ns


def _is_abandoned_partial_copy(partial: Path) -> bool:
    """Return True if a partly copied file was left behind by a process that has died.

    The copying process keeps the file locked, so a file that can be locked is abandoned.
    """
    with suppress(OSError), partial.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def _copy_atomically(source: Path, target: Path) -> None:
    """Copy a file through a temporary name and a rename, as another job may read the folder."""
    descriptor, name = tempfile.mkstemp(dir=target.parent, prefix=_TMP_PREFIX)
    # The file stays open, and so locked, until it has been renamed or removed.
    with open(descriptor, "wb"), replace_atomically(target, Path(name)) as partial:
        with suppress(OSError):  # The file system may not support locks.
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        before = source.stat()
        shutil.copy2(source, partial)
        after = source.stat()
        if (before.st_size, before.st_mtime_ns) != (after.st_size, after.st_mtime_ns):
            raise DataError(f"data.stage: {source} changed while it was copied; start again")
