"""Chooses private folders for the compile caches of hpctrain, torch and other libraries.

By default torch loads compiled code from a directory in /tmp that any user could create first.
"""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from hpctrain.errors import warn_user
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.host.private_tmpdir import make_private_dir
from hpctrain.host.timed_call import call_with_timeout

_Result = TypeVar("_Result")

CACHE_DIR_ENV = "HPCTRAIN_CACHES"
"""Environment variable by which the user chooses the folder of all compile caches."""
JOB_CACHE_DIR_ENV = "HPCTRAIN_JOB_CACHES"
"""Environment variable that names a node-local folder, which need not outlast the job.

Job scripts set it, because $HOME is often small, slow, or without file locks.
"""
FOLDER_TIMEOUT_S = 10.0
"""The longest wait for a cache's file system. Compiling again would not take longer."""
_TMP_CACHES = {"TORCHINDUCTOR_CACHE_DIR": "inductor"}
_HOME_CACHES = {
    "MIOPEN_CUSTOM_CACHE_DIR": "miopen",
    "MIOPEN_USER_DB_PATH": "miopen",
    "MPLCONFIGDIR": "matplotlib",
    "PYTORCH_KERNEL_CACHE_PATH": "kernels",
    "TORCH_EXTENSIONS_DIR": "extensions",
    "TRITON_CACHE_DIR": "triton",
}
"""Subdirectory of the private directory for each environment variable. XDG_CACHE_HOME is not among
them, because Hugging Face, torch.hub and others keep downloaded models and datasets below it.
"""


class ThisNode:
    """What `mpi.start` has found out about the node of this process."""

    is_first = True
    """True on the node of rank 0, which alone reports its compiling on the console."""


def use_private_compile_caches(environ: MutableMapping[str, str] = os.environ) -> None:
    """Move the compile caches of torch and others to a directory private to this user.

    This sets environment variables such as TORCHINDUCTOR_CACHE_DIR.

    Variables that are already set are kept. Call it before anything is compiled.
    """
    is_configured = environ.get(CACHE_DIR_ENV) or environ.get(JOB_CACHE_DIR_ENV)
    caches = _TMP_CACHES | (_HOME_CACHES if is_configured else {})
    missing = {name: subdir for name, subdir in caches.items() if name not in environ}
    if not missing:
        return
    try:
        folder = private_cache_dir(environ)
    except OSError:  # the disk is full, or the directory does not exist
        folder = Path.home() / ".cache" / "hpctrain"
    environ.update({name: str(folder / subdir) for name, subdir in missing.items()})


def private_cache_dir(environ: Mapping[str, str]) -> Path:
    """Create or reuse this user's directory for the compiled code of libraries, and return it.

    Rank 0 warns if it cannot use the folder that HPCTRAIN_CACHES names.

    Raises:
        OSError: The disk is full, or has no private directories.
    """
    if chosen := environ.get(CACHE_DIR_ENV):
        try:
            return access_cache_folder(lambda: _make_chosen_dir(chosen))
        except OSError as error:
            if detect_launcher_from_env(environ).rank == 0:
                warn_user(
                    f"{CACHE_DIR_ENV}={chosen} is not used: {error.strerror}. Name a folder that "
                    "only you can write to, or unset the variable"
                )
    return node_cache_dir(environ)


def node_cache_dir(environ: Mapping[str, str]) -> Path:
    """Create or reuse this user's directory in the temporary folder, and return it.

    Raises:
        OSError: The disk is full, or has no private directories.
    """
    parent = Path(environ.get(JOB_CACHE_DIR_ENV) or tempfile.gettempdir())
    # A job's TMPDIR may exist on its first node only.
    parent = parent if parent.is_dir() and _is_safe_parent_dir(parent) else Path("/tmp")
    return make_private_dir(parent, f"hpctrain-caches-{os.geteuid()}")


def lasting_cache_dir(environ: Mapping[str, str]) -> Path:
    """Return the directory for what later jobs reuse: in HPCTRAIN_CACHES, or in the home folder.

    Raises:
        OSError: There is no such folder, or the chosen one cannot be used.
    """
    if chosen := environ.get(CACHE_DIR_ENV):
        return _make_chosen_dir(chosen)
    if cache_home := environ.get("XDG_CACHE_HOME"):
        return Path(cache_home, "hpctrain")
    home = os.path.expanduser("~")
    if not os.path.isdir(home):
        raise FileNotFoundError(errno.ENOENT, "the home folder does not exist", home)
    return Path(home, ".cache", "hpctrain")


def access_cache_folder(access: Callable[[], _Result]) -> _Result:
    """Return the result of `access`, or raise TimeoutError if the folder's file system hangs."""
    return call_with_timeout(access, FOLDER_TIMEOUT_S)


def _make_chosen_dir(chosen: str) -> Path:
    """Create the folder that the user has named, and return the private directory in it."""
    parent = Path(os.path.expanduser(chosen)).absolute()
    with suppress(FileExistsError):
        parent.mkdir(mode=0o700, parents=True)
    if not _is_safe_parent_dir(parent):
        reason = "other users can replace the files in it"
        raise PermissionError(errno.EPERM, reason, str(parent))
    return make_private_dir(parent, f"hpctrain-caches-{os.geteuid()}")


def _is_safe_parent_dir(path: Path) -> bool:
    """Return whether other users cannot rename this user's files in a directory."""
    info = path.stat()
    shared = info.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    is_sticky = bool(info.st_mode & stat.S_ISVTX)  # only a file's owner may then rename it
    has_trusted_owner = info.st_uid in (0, os.geteuid())
    return has_trusted_owner and (not shared or is_sticky)
