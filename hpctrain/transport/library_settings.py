"""Reads the settings of NCCL and UCX from where these libraries read them. Loads neither.

Both prefer a variable to their configuration files, so a variable that hpctrain sets would override
a file of the user or the site. Open MPI's files are read in `openmpi_tuning.py`.
"""

from __future__ import annotations

import os
import pwd
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from hpctrain.transport.openmpi_tuning import find_loaded_library

_SYSTEM_FOLDER = Path("/etc")


def read_nccl_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the NCCL_* settings that NCCL or RCCL takes from its files and the environment."""
    names = ("rccl.conf", "nccl.conf")
    files = [_SYSTEM_FOLDER / name for name in names]
    if named_file := environ.get("NCCL_CONF_FILE"):
        files.append(Path(named_file))
    else:
        homes = [environ.get("HOME", "")]
        with suppress(KeyError):  # the user database does not know this user
            homes.append(pwd.getpwuid(os.getuid()).pw_dir)  # NCCL itself asks that database
        files += [Path(home, f".{name}") for home in homes if home for name in names]
    return _read_settings("NCCL_", files, environ)


def read_ucx_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the UCX_* settings that UCX takes from its files and the environment."""
    folders = [_SYSTEM_FOLDER / "ucx"]
    if library := find_loaded_library("libucs"):
        folders.append(library.parent.parent / "etc/ucx")
    folders += [Path(environ[name]) for name in ("HOME", "UCX_CONFIG_DIR") if name in environ]
    folders.append(Path())
    return _read_settings("UCX_", [folder / "ucx.conf" for folder in folders], environ)


def _read_settings(
    prefix: str, files: Iterable[Path], environ: Mapping[str, str]
) -> dict[str, str]:
    """Merge the lines NAME=VALUE of files, of which the last wins, with the environment."""
    settings: dict[str, str] = {}
    for file in files:
        with suppress(OSError):  # the libraries skip a missing or unreadable file too
            text = file.read_text(encoding="utf-8", errors="replace")
            found = re.findall(rf"(?m)^[ \t]*({prefix}\w+)[ \t]*=(.*)", text)
            settings.update((name, value.strip()) for name, value in found)
    return settings | {name: value for name, value in environ.items() if name.startswith(prefix)}
