"""A FUSE file system that simulates NFS attribute caching and slow flushes on a cluster.

    python -m tests.cluster.late_files FOLDER LATE_S FLUSH_S

Mounts itself over FOLDER, whose files stay where they are. As an NFS client does, the kernel then
believes for LATE_S seconds what it has seen of a name: its size, its times, that there is no such
file. Creating, renaming and removing ask the server at once. Needs root, libfuse and mfusepy.

While FOLDER holds a file called OUTAGE, every access fails with an I/O error.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mfusepy import FUSE, Operations

from tests.cluster.cluster import ROOT, Cluster, ClusterError

_TIMES = ("st_atime", "st_ctime", "st_mtime")
_FIELDS = ("st_gid", "st_mode", "st_nlink", "st_size", "st_uid", "st_blocks", "st_ino")
_SPACE = ("f_bavail", "f_bfree", "f_blocks", "f_bsize", "f_favail", "f_ffree", "f_files",
          "f_flag", "f_frsize", "f_namemax")  # fmt: skip


class LateFiles(Operations):
    """Hands everything on to the folder that it hides."""

    use_ns = True

    def __init__(self, folder: str, flush_s: float) -> None:
        self._below = f"/proc/self/fd/{os.open(folder, os.O_RDONLY)}"
        self._flush_s = flush_s

    def _fail_during_outage(self) -> None:
        if os.path.exists(f"{self._below}/OUTAGE"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _at(self, path: str) -> str:
        self._fail_during_outage()
        return self._below + path

    def getattr(self, path: str, fh: int | None = None) -> dict[str, Any]:
        stats = os.lstat(self._at(path) if path != "/" else self._below + "/.")
        times = {name: getattr(stats, f"{name}_ns") for name in _TIMES}
        return times | {name: getattr(stats, name) for name in _FIELDS}

    def readdir(self, path: str, fh: int) -> list[str]:
        return [".", "..", *os.listdir(self._at(path))]

    def statfs(self, path: str) -> dict[str, int]:
        stats = os.statvfs(self._at(path))
        return {name: getattr(stats, name) for name in _SPACE}

    def open(self, path: str, flags: int) -> int:
        return os.open(self._at(path), flags & ~(os.O_CREAT | os.O_EXCL))

    def create(self, path: str, mode: int, flags: int) -> int:
        # Of a file that another node made, and that this one has not heard of, too.
        return os.open(self._at(path), flags | os.O_CREAT, mode)

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        self._fail_during_outage()
        return os.pread(fh, size, offset)

    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        self._fail_during_outage()
        return os.pwrite(fh, data, offset)

    def truncate(self, path: str, length: int, fh: int | None = None) -> int:
        os.truncate(self._at(path), length)
        return 0

    def fsync(self, path: str, datasync: int, fh: int) -> int:
        time.sleep(self._flush_s)
        return 0

    def release(self, path: str, fh: int) -> int:
        os.close(fh)
        return 0

    def rename(self, old: str, new: str) -> int:
        os.rename(self._at(old), self._at(new))
        return 0

    def link(self, target: str, source: str) -> int:
        os.link(self._at(source), self._at(target))
        return 0

    def symlink(self, target: str, source: str) -> int:
        os.symlink(source, self._at(target))
        return 0

    def readlink(self, path: str) -> str:
        return os.readlink(self._at(path))

    def unlink(self, path: str) -> int:
        os.unlink(self._at(path))
        return 0

    def mkdir(self, path: str, mode: int) -> int:
        os.mkdir(self._at(path), mode)
        return 0

    def rmdir(self, path: str) -> int:
        os.rmdir(self._at(path))
        return 0

    def chmod(self, path: str, mode: int) -> int:
        os.chmod(self._at(path), mode)
        return 0

    def chown(self, path: str, uid: int, gid: int) -> int:
        os.chown(self._at(path), uid, gid)
        return 0

    def utimens(self, path: str, times: tuple[int, int] | None = None) -> int:
        os.utime(self._at(path), ns=times)
        return 0


@contextmanager
def mounted(cluster: Cluster, folder: Path, late_s: float, flush_s: float) -> Iterator[None]:
    """On every node, over a folder that all see.

    Raises:
        ClusterError: a node cannot.
    """
    names = cluster.plan.names
    argv = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.cluster.late_files"]
    argv += [str(folder), str(late_s), str(flush_s)]
    daemons = [cluster.start(argv, node=name) for name in names]
    is_mounted = ["grep", "-q", f"^late {folder} fuse", "/proc/mounts"]
    until = time.monotonic() + 60
    try:
        for name, daemon in zip(names, daemons, strict=True):
            while cluster.start(is_mounted, node=name).wait():
                if daemon.poll() is not None or time.monotonic() > until:
                    raise ClusterError(f"{name} cannot mount {folder}: it takes fuse3 and mfusepy")
                time.sleep(0.1)
        yield
    finally:
        for name, daemon in zip(names, daemons, strict=True):
            cluster.start(["umount", "--lazy", str(folder)], node=name).wait()
            daemon.wait()


def main() -> None:
    folder, late_s, flush_s = sys.argv[1], float(sys.argv[2]), float(sys.argv[3])
    late = dict.fromkeys(("attr_timeout", "entry_timeout", "negative_timeout"), late_s)
    FUSE(LateFiles(folder, flush_s), folder, foreground=True, fsname="late", **late)


if __name__ == "__main__":
    main()
