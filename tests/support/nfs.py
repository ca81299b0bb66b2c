"""Simulates how NFS deletes a file that is still open."""

from __future__ import annotations

import contextlib
import os

import pytest


def delete_like_nfs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a file that this process has open a hidden name instead of deleting it.

    Its folder is then not empty, and so cannot be deleted.
    """
    unlink = os.unlink

    def unlink_or_hide(path: str | os.PathLike[str], *, dir_fd: int | None = None) -> None:
        status = os.lstat(path, dir_fd=dir_fd)
        if _is_open(status):
            hidden = os.path.join(os.path.dirname(path), f".nfs{status.st_ino:024x}")
            os.rename(path, hidden, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
        else:
            unlink(path, dir_fd=dir_fd)

    monkeypatch.setattr(os, "unlink", unlink_or_hide)


def _is_open(status: os.stat_result) -> bool:
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # the descriptor of the listing itself is closed
            if os.path.samestat(os.fstat(int(descriptor)), status):
                return True
    return False
