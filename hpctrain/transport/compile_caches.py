"""Redirect the compile caches of torch and other libraries to a private directory.

By default torch loads compiled code from a directory in /tmp that any user could create first.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Mapping, MutableMapping
from pathlib import Path

from hpctrain.transport.private_tmpdir import make_private_dir

CACHE_DIR_ENV = "HPCTRAIN_CACHES"
"""Environment variable that names a node-local directory for the caches that default to $HOME too.
Job scripts set it, because $HOME is often small, slow, or without file locks.
"""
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


def use_private_compile_caches(environ: MutableMapping[str, str] = os.environ) -> None:
    """Move the compile caches of torch and others to a directory private to this user.

    This sets environment variables such as TORCHINDUCTOR_CACHE_DIR.

    Variables that are already set are kept. Call it before anything is compiled.
    """
    configured = environ.get(CACHE_DIR_ENV, "")
    caches = _TMP_CACHES | (_HOME_CACHES if configured else {})
    missing = {name: subdir for name, subdir in caches.items() if name not in environ}
    if not missing:
        return
    try:
        folder = private_cache_dir(environ)
    except OSError:  # the disk is full, or the directory does not exist
        folder = Path.home() / ".cache" / "hpctrain"
    environ.update({name: str(folder / subdir) for name, subdir in missing.items()})


def private_cache_dir(environ: Mapping[str, str]) -> Path:
    """Create or reuse this user's directory for compiled code on this node, and return it.

    Raises:
        OSError: The disk is full, or has no private directories.
    """
    parent = Path(environ.get(CACHE_DIR_ENV) or tempfile.gettempdir())
    parent = parent if _is_safe_parent_dir(parent) else Path("/tmp")
    return make_private_dir(parent, f"hpctrain-caches-{os.geteuid()}")


def _is_safe_parent_dir(path: Path) -> bool:
    """Return whether a directory exists and other users cannot rename this user's files in it.

    A configured directory may exist on one node and be missing on another.
    """
    if not path.is_dir():
        return False
    info = path.stat()
    shared = info.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    is_sticky = bool(info.st_mode & stat.S_ISVTX)  # only a file's owner may then rename it
    has_trusted_owner = info.st_uid in (0, os.geteuid())
    return has_trusted_owner and (not shared or is_sticky)
