"""A folder of this user's own in a place where others can make files too, such as /tmp."""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path


def private_folder(place: Path, name: str) -> Path:
    """The same folder at each call: `place/name`, or `place/name-...` where that is taken. Local.

    A name that somebody else has taken is passed over, a link of whomever too: who makes a folder
    first decides what lies in it, and where a link leads. So nothing that others prepare is read,
    changed or deleted.

    Args:
        place: Made if it is missing.
        name: Anybody may know it.

    Raises:
        OSError: the folder cannot be made, or the disk shows it as open to others.
    """
    place.mkdir(parents=True, exist_ok=True)
    folder = place / name
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    if is_private(folder):
        return folder
    own = [other for other in sorted(place.glob(f"{name}-*")) if is_private(other)]
    if own:
        return own[0]
    made = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=place))
    if not is_private(made):  # as on a disk without owners
        made.rmdir()
        raise PermissionError(errno.EPERM, "others can write to every folder there", str(place))
    return made


def is_private(folder: Path) -> bool:
    """Whether it is a real folder of this user that nobody else can write to. Local."""
    try:
        found = folder.lstat()
    except FileNotFoundError:
        return False
    real = stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
    return real and not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
