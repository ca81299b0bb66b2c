"""Describes a folder's files, to show that a command has changed none."""

from __future__ import annotations

from pathlib import Path


def describe_tree(folder: Path) -> dict[Path, tuple]:
    """Return the content, the mode, the inode and the times of everything in a folder."""
    tree = {}
    for path in [folder, *folder.rglob("*")]:
        status = path.lstat()
        content = path.read_bytes() if path.is_file() else None
        tree[path] = content, status.st_mode, status.st_ino, status.st_mtime_ns, status.st_ctime_ns
    return tree
