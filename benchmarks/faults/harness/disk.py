"""A small tmpfs file system that a fault trial can fill up."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

DISK_BYTES = 64 << 20


def enter_mount_namespace(module: str) -> None:
    """Re-execute this program in a private mount namespace, so that its mounts end with it."""
    if "HPCTRAIN_OWN_MOUNTS" not in os.environ:
        os.environ["HPCTRAIN_OWN_MOUNTS"] = "1"
        os.execvp("unshare", ["unshare", "--mount", sys.executable, "-m", module, *sys.argv[1:]])


@contextlib.contextmanager
def small_disk(folder: Path) -> Iterator[None]:
    """Mount a tmpfs of `DISK_BYTES` bytes on a folder, which keeps the files afterward."""
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=755", "tmpfs", folder]
    subprocess.run(mount, check=True)
    try:
        yield
    finally:
        copy = shutil.copytree(folder, folder.with_suffix(".copy"), symlinks=True)
        subprocess.run(["umount", "--lazy", folder], check=True)
        shutil.copytree(copy, folder, symlinks=True, dirs_exist_ok=True)
        shutil.rmtree(copy)
