"""Files that survive a kill or a power cut: written aside, flushed to disk, then renamed."""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path

log = logging.getLogger(__name__)

NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
"""What the operating system says of a full disk, or of a full share of it."""
_BLOCK_BYTES = 1 << 22


OWNER_ONLY = 0o600
"""Mode of a file that may hold passwords, from the moment it exists."""


def write_durably(path: Path, data: bytes, mode: int = 0o666) -> None:
    """Replace `path` by `data` in one step: readers see the old content or the new. Local.

    Args:
        path: The file.
        data: All that it holds from then on.
        mode: Who may read and write it, less the umask.

    Raises:
        OSError: the disk is full, the folder is missing or not writable; the old content stays.
    """
    aside = path.with_name(f"{path.name}.tmp-{os.getpid()}")
    try:
        with open(_made(aside, mode), "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        os.replace(aside, path)
    except OSError:
        aside.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def copy_durably(path: Path, size_bytes: int, before: Callable[[], None]) -> None:
    """Replace `path` by a copy of its first bytes, in one step. Local.

    Args:
        path: The file.
        size_bytes: How much of it stays.
        before: Called when the copy is on disk; where it raises, the old file stays.

    Raises:
        OSError: as `write_durably`.
    """
    aside = path.with_name(f"{path.name}.tmp-{os.getpid()}")
    try:
        with open(path, "rb") as old, open(_made(aside), "wb") as new:
            left_bytes = size_bytes
            while block := old.read(min(left_bytes, _BLOCK_BYTES)):
                new.write(block)
                left_bytes -= len(block)
            new.flush()
            os.fsync(new.fileno())
        before()
        os.replace(aside, path)
    except BaseException:
        aside.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def _made(path: Path, mode: int = 0o666) -> int:
    """Descriptor of a new file, where nobody else's file or link is written to. Local."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    try:
        return os.open(path, flags, mode)
    except FileExistsError:  # left by a process of the same number, which was killed
        path.unlink()
        return os.open(path, flags, mode)


def still_at(path: Path, descriptor: int, before: Callable[[], None] = lambda: None) -> int:
    """The descriptor that appends to the file at `path`, which `descriptor` did so far. Local.

    A person may remove the file while a run writes it: it is then made again with all it held.

    Args:
        path: The file.
        descriptor: Of a file that was there.
        before: Called where another one is there now; raises if nothing may be written to it.

    Raises:
        OSError: as `write_durably`.
    """
    try:
        if os.path.samestat(os.stat(path), os.fstat(descriptor)):
            return descriptor
        before()
        log.warning("%s was replaced by another file, to which the run now appends", path)
    except FileNotFoundError:
        aside = path.with_name(f"{path.name}.tmp-{os.getpid()}")
        try:
            with (
                open(f"/proc/self/fd/{descriptor}", "rb") as held,
                open(_made(aside), "wb") as file,
            ):
                shutil.copyfileobj(held, file)
            os.replace(aside, path)
        except OSError:
            aside.unlink(missing_ok=True)
            raise
        log.warning("%s was removed while the run writes it; it is there again, complete", path)
    found = os.open(path, os.O_WRONLY | os.O_APPEND)
    os.close(descriptor)
    return found


def sync_file(path: Path) -> None:
    """Flush a file's content to the disk. Local."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_folder(path: Path) -> None:
    """Flush a folder's list of names to the disk. Local."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some file systems (FUSE, older SMB) cannot flush a folder and keep names in order anyway.
        if error.errno != errno.EINVAL:
            raise
    finally:
        os.close(descriptor)


def error_number(error: BaseException) -> int:
    """The operating system's number of an error, 0 if it has none. Local.

    safetensors raises its own exception whose text carries the number.
    """
    if isinstance(error, OSError):
        return error.errno or 0
    match = re.search(r"os error (\d+)", str(error))
    return int(match[1]) if match else 0


def reason(error: BaseException) -> str:
    """What went wrong in the operating system's words, e.g. "No space left on device". Local."""
    number = error_number(error)
    return os.strerror(number) if number else f"{type(error).__name__}: {error}"
