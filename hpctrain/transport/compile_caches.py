"""Where libraries keep programs that they compiled: in a folder that only this user can open.

Left to itself, torch loads them from a folder of /tmp that anybody can make first.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import MutableMapping
from pathlib import Path

from hpctrain.transport.private_tmpdir import private_folder

PLACE = "HPCTRAIN_CACHES"
"""Variable that names a disk of the node, for the caches that else lie in $HOME too. Job scripts
set it: $HOME is often small, slow, or without file locks."""
_IN_TMP = {"TORCHINDUCTOR_CACHE_DIR": "inductor"}
_IN_HOME = {
    "XDG_CACHE_HOME": "",
    "MIOPEN_USER_DB_PATH": "miopen",
    "MPLCONFIGDIR": "matplotlib",
    "TRITON_CACHE_DIR": "triton",
}
"""Variable -> its folder below the private one."""


def keep_caches_private(environ: MutableMapping[str, str] = os.environ) -> None:
    """Set the libraries' variables, but for those that a person has set. Local.

    Call it before they compile anything.
    """
    place = environ.get(PLACE, "")
    wanted = _IN_TMP | (_IN_HOME if place else {})
    missing = {name: below for name, below in wanted.items() if name not in environ}
    if not missing:
        return
    try:
        there = Path(place or tempfile.gettempdir())
        there = there if _is_safe(there) else Path("/tmp")
        folder = private_folder(there, f"hpctrain-caches-{os.geteuid()}")
    except OSError:  # no room, or no such place
        folder = Path.home() / ".cache" / "hpctrain"
    environ.update({name: str(folder / below) for name, below in missing.items()})


def _is_safe(place: Path) -> bool:
    """Whether nobody can rename what others have made there. On another node it may be missing."""
    if not place.is_dir():
        return False
    found = place.stat()
    others_write = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return found.st_uid in (0, os.geteuid()) and (
        not others_write or bool(found.st_mode & stat.S_ISVTX)
    )
