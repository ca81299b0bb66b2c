"""Keeps the machine code of kernels in files, for the other ranks of a node and for later jobs.

There are two folders. The node's folder is temporary, and has a lock for each kernel. Only the rank
that holds the lock reads the lasting folder, which all nodes may share and which is never locked.
If the kernel is not there either, that rank compiles it while the others wait.

The files hold code that will be executed, so each must belong to this user alone and match its
checksum. No failure of either folder stops a job: the rank then compiles for itself.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import socket
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from hpctrain.errors import warn_user
from hpctrain.host.compile_caches import (
    CACHE_DIR_ENV,
    ThisNode,
    access_cache_folder,
    lasting_cache_dir,
    node_cache_dir,
)
from hpctrain.host.private_tmpdir import make_private_dir

log = logging.getLogger(__name__)

_Result = TypeVar("_Result")

LOCK_TIMEOUT_S = 30.0
"""The longest wait for another rank's compilation. The largest kernel takes about 4 s."""
MAX_FOLDER_BYTES = 16 << 20
"""The size limit of each folder. All kernels for one processor and version take under 1 MiB."""
_POLL_S = 0.02
_BLOCK_BYTES = 4096
_CHECKSUM_BYTES = hashlib.sha256().digest_size


class KernelFolder:
    """A private folder of files with checksums, on a file system that may be full or hang.

    Args:
        create: Creates the folder if it is missing, and returns it.
    """

    def __init__(self, create: Callable[[], Path]) -> None:
        self._create = create
        self._hangs = False
        self.problem = ""
        """Why the latest access that failed did so."""

    def read(self, name: str) -> bytes | None:
        """Return a file's content, or None if it is missing, damaged or not trustworthy."""
        return self._access(lambda folder: _read_verified(folder / name))

    def write(self, name: str, content: bytes) -> bool:
        """Replace a file atomically, and return whether that worked."""
        return bool(self._access(lambda folder: _write_with_checksum(folder / name, content)))

    @contextmanager
    def lock(self, name: str) -> Iterator[Callable[[], None]]:
        """Hold a file's lock during a block, unless that fails or takes too long.

        The kernel of the operating system releases the lock if its holder is killed.

        Yields:
            A function that releases the lock if another process had it first.
        """
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
        descriptor = self._access(lambda folder: os.open(folder / f"{name}.lock", flags, 0o600))
        with ExitStack() as held:
            has_waited = False
            if descriptor is not None:
                held.callback(_unlock_and_close, descriptor)
                has_waited = _wait_for_lock(descriptor)
            yield held.close if has_waited else lambda: None

    def _access(self, operation: Callable[[Path], _Result]) -> _Result | None:
        """Return the result of an operation on the folder, or None if it fails or hangs."""
        if self._hangs:
            return None
        try:
            return access_cache_folder(lambda: operation(self._create()))
        except OSError as error:
            self._hangs = isinstance(error, TimeoutError)
            self.problem = ": ".join(str(part) for part in (error.filename, error.strerror) if part)
            log.info("a cache of compiled kernels cannot be used: %s", self.problem)
            return None


class KernelStore:
    """The two folders of compiled kernels, as one process uses them."""

    def __init__(self, name: str = "numba") -> None:
        # The host's name keeps the nodes apart at sites where TMPDIR is on a shared file system.
        node_name = f"{name}-on-{socket.gethostname()}"
        self.node = KernelFolder(lambda: make_private_dir(node_cache_dir(os.environ), node_name))
        self.lasting = KernelFolder(lambda: make_private_dir(lasting_cache_dir(os.environ), name))
        self._has_warned = False

    def read_or_compile(self, name: str, compile_kernel: Callable[[], bytes]) -> bytes:
        """Return a kernel's stored code, or compile it and store that. Local, but it may wait.

        Args:
            name: The file's name, which covers everything on which the code depends.
            compile_kernel: Compiles the kernel and returns its code.
        """
        if code := self.node.read(name):
            return code
        with self.node.lock(name) as release_if_not_first:
            if code := self.node.read(name):
                return code
            # The rank before this one has died or could not store its result. All that have waited
            # go on at the same time, or the last of them would wait for all the others.
            release_if_not_first()
            kept = self.lasting.read(name)
            code = kept or compile_kernel()
            is_on_node = self.node.write(name, code)
            if kept:
                return code
            if not is_on_node:  # the waiting ranks may then find it in the lasting folder
                self.keep_for_later_jobs(name, code)
                return code
        self.keep_for_later_jobs(name, code)
        return code

    def keep_for_later_jobs(self, name: str, code: bytes) -> None:
        """Write a file to the lasting folder, and warn once if that fails. Local."""
        if self.lasting.write(name, code) or self._has_warned:
            return
        self._has_warned = True
        report_compilation(
            f"compiled kernels cannot be kept for later jobs ({self.lasting.problem}). Set "
            f"{CACHE_DIR_ENV} to a folder that outlasts the job, and that only you can write to"
        )


def report_compilation(text: str) -> None:
    """Log a message about this node's kernels, and print it on the first node. Local."""
    log.info("%s", text)
    if ThisNode.is_first:
        warn_user(text)


def _wait_for_lock(descriptor: int) -> bool:
    """Try to lock a file until the timeout, and return whether another process held the lock."""
    deadline_s = time.monotonic() + LOCK_TIMEOUT_S
    has_waited = False
    while time.monotonic() < deadline_s:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            has_waited = True
            time.sleep(_POLL_S)
        except OSError:  # the file system has no locks
            break
    return has_waited


def _unlock_and_close(descriptor: int) -> None:
    # Closing would not release the lock if another thread has forked a data-loading worker.
    with suppress(OSError):
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def _compute_checksum(path: Path, content: bytes) -> bytes:
    """Return a checksum that covers the file's name, so that no other kernel passes for it."""
    return hashlib.sha256(path.name.encode() + content).digest()


def _read_verified(path: Path) -> bytes | None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    with open(descriptor, "rb") as file:
        # The open file is examined, because its path may lead elsewhere a moment later.
        info = os.fstat(descriptor)
        is_own = stat.S_ISREG(info.st_mode) and info.st_uid == os.geteuid()
        if not is_own or info.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            log.info("%s is ignored, because another user could have written it", path)
            return None
        checksum = file.read(_CHECKSUM_BYTES)
        content = file.read(MAX_FOLDER_BYTES)
    if checksum != _compute_checksum(path, content):
        log.info("%s is ignored, because it is damaged", path)
        return None
    return content


def _write_with_checksum(path: Path, content: bytes) -> bool:
    _remove_oldest_files(path.parent, MAX_FOLDER_BYTES - len(content) - 2 * _BLOCK_BYTES)
    descriptor, partial = tempfile.mkstemp(dir=path.parent, prefix=f"{path.name}.")
    try:
        with open(descriptor, "wb") as file:
            file.write(_compute_checksum(path, content) + content)
        os.replace(partial, path)
    except OSError as error:
        os.unlink(partial)
        raise OSError(error.errno, error.strerror, str(path.parent)) from error
    return True


def _remove_oldest_files(folder: Path, max_bytes: int) -> None:
    """Delete the oldest files of a folder until the others take at most `max_bytes`."""
    files = []
    for path in folder.iterdir():
        with suppress(FileNotFoundError):  # other nodes write here too
            info = path.lstat()
            files.append((info.st_mtime, max(info.st_size, _BLOCK_BYTES), path))
    total_bytes = 0
    for _, size, path in sorted(files, reverse=True):
        total_bytes += size
        if total_bytes > max_bytes:
            with suppress(OSError):
                path.unlink()
