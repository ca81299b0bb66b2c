"""Data copied to a disk of each node before training, which reads them again at every epoch.

A shared file system serves all nodes of a cluster; many small reads from many ranks are what it
does worst. What an earlier job, or an attempt that was cut short, has copied is not copied again.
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

from hpctrain.data.config import OnDisk
from hpctrain.data.file_io import walk
from hpctrain.data.shared_memory import agree
from hpctrain.errors import ConfigError, DataError
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.private_tmpdir import private_folder
from hpctrain.units import size_text, time_text

_ASIDE = ".staging-"
"""Beginning of the name of a file that is half copied; locked by who copies."""
_AT_ONCE = 8
"""Files under way: a shared file system answers slowly, and many at a time."""
_TELL_EVERY_S = 10.0


def staged(source: Any, node: Communicator, tell: Callable[[str], None]) -> Any:
    """Collective over the node, whose first rank copies. The table that reads the copies.

    Args:
        source: A [data] table; without `stage` it comes back as it is.
        node: The ranks of one node.
        tell: Shows a line for people.

    Raises:
        ConfigError: `stage` names a variable that is not set on this node, or lies in the data.
        DataError: a file is missing, cannot be copied or finds no room.
    """
    if not isinstance(source, OnDisk) or not source.stage:
        return source

    def copy_all() -> dict[str, str]:
        folder = _folder(source.stage)
        places = {}
        for key, path in source.files().items():
            places[key] = str(_copied(path, folder, tell))
        return places

    return source.moved(agree(node, copy_all))


def _folder(stage: str) -> Path:
    path = Path(os.path.expandvars(stage)).expanduser()
    if "$" in str(path):
        raise ConfigError(
            f'data.stage = "{stage}": the variable is not set on {os.uname().nodename}; name a '
            "folder on a disk of the node, or drop the key"
        )
    return path.absolute()


def _copied(source: Path, stage: Path, tell: Callable[[str], None]) -> Path:
    """A copy of the file or folder `source` below `stage`, which holds nothing else."""
    if source.resolve() in (stage.resolve(), *stage.resolve().parents):
        raise ConfigError(
            f"data.stage: {stage} lies in {source}, which would hold its own copy; name a folder "
            "outside of it"
        )
    digest = hashlib.sha256(os.fsencode(source.absolute())).hexdigest()[:12]
    try:
        own = private_folder(stage, f"hpctrain-data-{digest}")
        here, there = source.parent, own / "files"
        target = there / source.name
        listed = _listed(source) if source.is_dir() else {".": [source.name]}
        _make_folders(there, listed, own / "copied.jsonl")
        pairs = ((here / below / n, there / below / n) for below in listed for n in listed[below])
        left = [(a, b) for a, b in pairs if not _same(a, b)]
        sizes = {a: a.stat().st_size for a, _ in left}
        total = sum(sizes.values())
        free = shutil.disk_usage(own).free
        if total > free:
            raise DataError(
                f"data.stage: {source} needs {size_text(total)} more on {os.uname().nodename}, and "
                f"{stage} has {size_text(free)} free; name a larger disk, or drop the key"
            )
        began = told = time.monotonic()
        done = 0
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            jobs = {pool.submit(_copy, a, b): a for a, b in left}
            try:
                for job in as_completed(jobs):
                    job.result()
                    done += sizes[jobs[job]]
                    if time.monotonic() - told > _TELL_EVERY_S:
                        told = time.monotonic()
                        tell(f"data.stage: {size_text(done)} of {size_text(total)} copied")
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise
        took = time_text(time.monotonic() - began)
        tell(f"data.stage: {len(left)} file(s), {size_text(total)}, copied to {target} in {took}")
    except OSError as error:
        raise DataError(f"data.stage: {source} cannot be copied to {target}: {error}") from error
    return target


def _listed(folder: Path) -> dict[str, list[str]]:
    """Names of the files in each folder at or below this one, by the way from the one above."""
    return {os.path.relpath(place, folder.parent): names for place, _, names in walk(folder)}


def _make_folders(copy: Path, listed: Mapping[str, Sequence[str]], record: Path) -> None:
    """Make the folders of a copy, and delete in it what an earlier job copied and has since gone.

    Nodes with and without an earlier copy would else train on different samples.

    Args:
        copy: Holds what `listed` names, from here on.
        listed: Names of files by folder, relative to `copy`.
        record: Names all that was ever copied, a line each. Nothing else is deleted.

    Raises:
        DataError: `copy` holds what was not copied.
    """
    there = list(os.walk(copy, topdown=False))
    wanted = {os.path.normpath(f"{below}/{name}") for below in listed for name in listed[below]}
    copied = set()
    with record.open("a+") as file:  # read after looking: another job writes a name before the file
        file.seek(0)
        for line in file:
            with suppress(ValueError):  # cut short
                copied.add(json.loads(line))
        file.writelines(f"\n{json.dumps(name)}" for name in sorted(wanted - copied))
    for place, folders, names in there:
        for path in (Path(place, name) for name in names):
            name = os.path.relpath(path, copy)
            if path.name.startswith(_ASIDE):
                if _abandoned(path):
                    path.unlink(missing_ok=True)
            elif name not in copied:
                raise _not_copied(path)
            elif name not in wanted:
                path.unlink(missing_ok=True)
        for path in (Path(place, name) for name in folders):
            if path.is_symlink():
                raise _not_copied(path)
        if os.path.relpath(place, copy) not in listed:
            with suppress(OSError):  # not empty
                os.rmdir(place)
    for below in listed:
        (copy / below).mkdir(parents=True, exist_ok=True)


def _not_copied(path: Path) -> DataError:
    return DataError(
        f"data.stage: {path} lies in a copy of the data and was not copied by hpctrain; move it "
        "away, or name another folder"
    )


def _same(source: Path, target: Path) -> bool:
    if not target.exists():
        return False
    original, copy = source.stat(), target.stat()
    return (original.st_size, original.st_mtime_ns) == (copy.st_size, copy.st_mtime_ns)


def _abandoned(aside: Path) -> bool:
    """Whether who copied into this file was killed."""
    with suppress(OSError), aside.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def _copy(source: Path, target: Path) -> None:
    """As a whole or not at all: another job of this node may read the folder."""
    number, aside = tempfile.mkstemp(dir=target.parent, prefix=_ASIDE)
    try:
        with suppress(OSError):  # a disk without locks
            fcntl.flock(number, fcntl.LOCK_EX)
        shutil.copy2(source, aside)
        if not _same(source, Path(aside)):
            raise DataError(f"data.stage: {source} changed while it was copied; start again")
        os.replace(aside, target)
    finally:
        Path(aside).unlink(missing_ok=True)
        os.close(number)
