"""Create a private directory safely inside a world-writable one, such as /tmp."""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path


def make_private_dir(parent: Path, name: str) -> Path:
    """Create or reuse a directory that only this user can write to, and return it.

    Every call returns the same directory: `parent/name`, or `parent/name-...` if that name is
    taken. Another user's directory and any symbolic link are skipped, because whoever creates them
    controls their content or target. So nothing that others prepared is read, changed or deleted.

    Args:
        parent: The enclosing directory; it is created if missing.
        name: The directory's name, which need not be secret.

    Raises:
        OSError: The directory cannot be created, or the file system shows it as open to others.
    """
    parent.mkdir(parents=True, exist_ok=True)
    folder = parent / name
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    if is_private_dir(folder):
        return folder
    existing = [other for other in sorted(parent.glob(f"{name}-*")) if is_private_dir(other)]
    if existing:
        return existing[0]
    created = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=parent))
    if not is_private_dir(created):  # as on a disk without owners
        created.rmdir()
        reason = "cannot create a private folder, because others can write to every folder there"
        raise PermissionError(errno.EPERM, reason, str(parent))
    return created


def is_private_dir(folder: Path) -> bool:
    """Return whether a path is a directory, not a link, that only this user can write to."""
    try:
        info = folder.lstat()
    except FileNotFoundError:
        return False
    owned = stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid()
    return owned and not info.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
