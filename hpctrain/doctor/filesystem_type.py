"""Determine the type and free space of a directory's file system."""

from __future__ import annotations

import os
import re
from pathlib import Path

from hpctrain.doctor.system_info import FilesystemInfo

SHARED_FILESYSTEMS = frozenset(
    ("lustre", "gpfs", "beegfs", "ceph", "panfs", "pvfs2", "orangefs", "wekafs", "afs", "cvmfs")
    + ("nfs", "nfs4", "cifs", "smb3", "9p", "virtiofs", "fuse.ceph", "fuse.glusterfs")
)
"""File system types that are served to several nodes."""
MEMORY_FILESYSTEMS = frozenset(("tmpfs", "ramfs", "devtmpfs"))


def find_filesystem_type(folder: Path, mounts: str) -> str | None:
    """Look up the type of a directory's file system in the mount table; None if absent.

    Args:
        folder: An absolute path without symbolic links.
        mounts: The text of /proc/self/mounts; a later line overrides an earlier one.
    """
    longest_match = -1
    fs_type = None
    for line in mounts.splitlines():
        fields = line.split(" ")
        if len(fields) < 3:
            continue
        _device, escaped_point, mount_type = fields[:3]
        # The table writes special characters in octal, such as \040 for a space.
        point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), escaped_point)
        inside = folder == Path(point) or Path(point) in folder.parents
        if inside and len(point) >= longest_match:
            longest_match = len(point)
            fs_type = mount_type
    return fs_type


def get_filesystem_info(folder: Path) -> FilesystemInfo:
    """Return the type, size and free space of a directory's file system.

    Raises:
        OSError: the folder does not exist.
    """
    folder = folder.resolve(strict=True)
    try:
        type_ = find_filesystem_type(folder, Path("/proc/self/mounts").read_text())
    except OSError:
        type_ = None
    stats = os.statvfs(folder)
    return FilesystemInfo(
        folder=str(folder),
        type=type_,
        free_bytes=stats.f_bavail * stats.f_frsize,
        total_bytes=stats.f_blocks * stats.f_frsize,
        writable=os.access(folder, os.W_OK),
    )
