"""A small tmpfs file system that a fault trial can fill up."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

DISK_BYTES = 64 << 20


def enter_mount_namespace(module: str) -> None:
    """Re-execute this program in a private mount namespace, so that its mounts end with it."""
    if "HPCTRAIN_OWN_MOUNTS" not in os.environ:
        os.environ["HPCTRAIN_OWN_MOUNTS"] = "1"
        os.execvp("unshare", ["unshare", "--mount", sys.executable, "-m", module, *sys.argv[1:]])


@contextlib.contextmanager
def small_disk() -> Iterator[Path]:
    """Yield an empty directory on a temporary tmpfs of `DISK_BYTES` bytes."""
    with tempfile.TemporaryDirectory(prefix="disk.") as name:
        mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", name]
        subprocess.run(mount, check=True)
        try:
            yield Path(name)
        finally:
            subprocess.run(["umount", "--lazy", name], check=True)
