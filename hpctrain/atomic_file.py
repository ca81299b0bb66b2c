"""Writes a file under a temporary name, so that readers never see a part of it."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def replace_atomically(path: Path, temporary: Path | None = None) -> Iterator[Path]:
    """Yield a temporary path for the block to write, and then rename that file to `path`.

    The default name is `NAME.tmp-PID`. After any failure, the temporary file is removed and `path`
    is unchanged. To survive a power failure, the caller must also fsync the file and its folder.
    """
    temporary = temporary or path.with_name(f"{path.name}.tmp-{os.getpid()}")
    try:
        yield temporary
        os.replace(temporary, path)
    except BaseException:
        with suppress(OSError):  # this must not hide the first error
            temporary.unlink()
        raise


def fsync(descriptor: int) -> None:
    """Flush a file or folder to the disk, unless its file system lacks that call, as FUSE may."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
            raise
