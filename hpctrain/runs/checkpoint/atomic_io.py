"""Atomic file writes that survive a kill or a power failure: write a temporary, fsync, rename."""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hpctrain.atomic_file import fsync, replace_atomically
from hpctrain.errors import (
    DataError,
    TransientIOError,
    WriteError,
    WriteTimeoutError,
    is_transient_io_error,
)

log = logging.getLogger(__name__)

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
"""The errno values for a full disk and for an exceeded quota."""
_BLOCK_BYTES = 1 << 22


PRIVATE_MODE = 0o600
"""The permissions with which a file that may hold passwords is created."""


def write_atomic(path: Path, data: bytes, mode: int = 0o666) -> None:
    """Replace a file's content atomically and fsync it: readers see the old or the new.

    Args:
        path: The file.
        data: Its new content.
        mode: Its permissions, before the umask is applied.

    Raises:
        OSError: The disk is full, or the folder is missing or unwritable. The old content stays.
    """
    with replace_atomically(path) as temp, open(_create_new_file(temp, mode), "wb") as file:
        file.write(data)
        file.flush()
        fsync(file.fileno())
    fsync_folder(path.parent)


def truncate_atomic(path: Path, size_bytes: int, before: Callable[[], None]) -> None:
    """Truncate a file by atomically replacing it with a copy of its first bytes.

    Args:
        path: The file.
        size_bytes: The number of bytes to keep.
        before: Called once the copy is on disk. If it raises, the old file stays.

    Raises:
        OSError: The disk is full, or the folder is missing or unwritable.
    """
    with replace_atomically(path) as temp:
        with open(path, "rb") as old, open(_create_new_file(temp), "wb") as new:
            left_bytes = size_bytes
            while block := old.read(min(left_bytes, _BLOCK_BYTES)):
                new.write(block)
                left_bytes -= len(block)
            new.flush()
            fsync(new.fileno())
        before()
    fsync_folder(path.parent)


def _create_new_file(path: Path, mode: int = 0o666) -> int:
    """Create a new file and return its descriptor, never following an existing file or link."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    try:
        return os.open(path, flags, mode)
    except FileExistsError:  # left behind by a killed process with the same pid
        path.unlink()
        return os.open(path, flags, mode)


def reopen_if_replaced(
    path: Path, descriptor: int, before: Callable[[], None] = lambda: None
) -> int:
    """Return a file descriptor for appending to `path`, reopened if the file was replaced.

    If the user removed the file while the run writes it, it is recreated with its full content.

    Args:
        path: The file.
        descriptor: The descriptor used so far. It is closed if a new one is returned.
        before: Called if another file is now at `path`. Raises if that must not be written to.

    Raises:
        OSError: The disk is full, or the folder is missing or unwritable.
    """
    try:
        if os.path.samestat(os.stat(path), os.fstat(descriptor)):
            return descriptor
        before()
        log.warning("%s was replaced by another file, to which the run now appends", path)
    except FileNotFoundError:
        with replace_atomically(path) as temp:
            source = f"/proc/self/fd/{descriptor}"
            with open(source, "rb") as old, open(_create_new_file(temp), "wb") as new:
                shutil.copyfileobj(old, new)
        log.warning("%s was removed while the run writes it; it has been restored in full", path)
    reopened = os.open(path, os.O_WRONLY | os.O_APPEND)
    with suppress(OSError):  # NFS reports the old file's failed writes here
        os.close(descriptor)
    return reopened


def fsync_folder(path: Path) -> None:
    """Flush a folder's directory entries to the disk, which makes a rename durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fsync(descriptor)
    finally:
        os.close(descriptor)


def get_errno(error: BaseException) -> int:
    """Return the errno of an exception, or 0 if it has none.

    safetensors raises its own exception type, whose message contains the errno.
    """
    if isinstance(error, OSError):
        return error.errno or 0
    match = re.search(r"os error (\d+)", str(error))
    return int(match[1]) if match else 0


def format_os_error(error: BaseException) -> str:
    """Return an exception's OS message ("No space left on device"), else its type and text."""
    number = get_errno(error)
    return os.strerror(number) if number else f"{type(error).__name__}: {error}"


def write_error_class(number: int | None) -> type[WriteError]:
    """Return the exception class for a write that failed with the errno `number`."""
    is_transient = number and is_transient_io_error(OSError(number, os.strerror(number)))
    return WriteTimeoutError if is_transient else WriteError


@contextmanager
def raise_transient_read_errors(path: Path) -> Iterator[None]:
    """Raise temporary file system failures as errors distinct from a damaged file.

    Raises:
        TransientIOError: The file system failed while the block read `path`.
    """
    try:
        yield
    except (OSError, DataError) as error:  # another rank's failure arrives as a DataError
        if not is_transient_io_error(error):
            raise
        raise TransientIOError(
            f"{path} could not be read: {error}. The file system has failed, and no checkpoint "
            "was changed; run the same command again"
        ) from error


def file_mode(path: Path, *, follow_symlinks: bool = True) -> int:
    """Return the `st_mode` of a path, or 0 if nothing is there.

    Since Python 3.14, `Path.exists` and similar methods return False after an I/O error too.

    Raises:
        OSError: The file system cannot tell.
    """
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return 0
        raise
