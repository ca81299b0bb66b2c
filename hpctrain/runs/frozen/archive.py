"""Reads an archive of frozen source files, which is the snapshot that `hpctrain submit` takes.

The archive is a zip file, so that people can look into it. It holds the sources and a manifest, and
its comment is a checksum of all bytes before it. Paths below the folder of the submission are
relative, because a node or a container may mount that folder elsewhere.

This module imports only the standard library; see startup/sitecustomize.py.
"""

from __future__ import annotations

import io
import json
import os
import threading
import zipfile
import zlib
from typing import Any

FROZEN_CODE_ENV = "HPCTRAIN_CODE"
FORMAT = 1
MANIFEST = "manifest.json"
CHECKSUM_BYTES = 8
_EXIT_DATA = 65
_EXIT_RETRY = 71

# A fork must not inherit a zip file that another thread is reading.
_READING = threading.RLock()
os.register_at_fork(
    before=_READING.acquire, after_in_parent=_READING.release, after_in_child=_READING.release
)


class ArchiveError(Exception):
    """The archive cannot be used. `exit_code` is the code with which the process should end."""

    def __init__(self, path: str, problem: str, exit_code: int = _EXIT_DATA) -> None:
        advice = "Run hpctrain submit again, which freezes the present code, or add --no-freeze"
        if exit_code == _EXIT_RETRY:
            advice = "Check the file system if this happens again"
        super().__init__(f"{path}: the job's frozen code {problem}. {advice}")
        self.exit_code = exit_code


class FrozenCode:
    """The contents of an archive, looked up by the paths of the original files.

    The file is read once and stays compressed in memory, so no later import can fail to read it.

    Raises:
        ArchiveError: The archive is missing, unreadable, damaged, too new or another user's.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._zip = zipfile.ZipFile(io.BytesIO(_read_verified(path)))
        manifest = json.loads(self._zip.read(MANIFEST))
        if manifest["format"] > FORMAT:
            problem = f"has format {manifest['format']}, and this hpctrain reads up to {FORMAT}"
            raise ArchiveError(path, problem)
        self.manifest: dict[str, Any] = manifest
        self.root = _locate_root(path, manifest)
        """The folder of the submission, as this process sees it."""
        self.files: dict[str, str] = {self._expand(name): name for name in manifest["files"]}
        """The name in the manifest of each frozen file, by its real path."""
        self.folders = set(map(self._expand, manifest["folders"]))
        """The folders that were searched, and have frozen files in or below them."""
        self.skipped = set(map(self._expand, manifest["skipped"]))
        """The entries of these folders that existed, but were not frozen."""
        self.links = {self._expand(a): self._expand(b) for a, b in manifest["links"].items()}
        """The targets that symbolic links to frozen files and folders had."""
        self._file_names = {os.path.basename(name) for name in (*self.files, *self.links)}
        self._resolved = {manifest["root"]: self.root, **self.links}
        self._resolved.update((name, name) for name in (*self.files, *self.folders))

    def resolve(self, path: str) -> str:
        """Return the real path that `path` had when the code was frozen.

        Unlike `os.path.realpath`, this asks the file system only once about each folder.
        """
        if not os.path.isabs(path):
            path = os.path.join(os.getcwd(), path)
        if path not in self._resolved:
            parent, name = os.path.split(path)
            if parent == path:
                return os.sep
            real = os.path.normpath(os.path.join(self.resolve(parent), name))
            if real not in self._resolved and os.path.islink(real):
                real = os.path.realpath(real)
            self._resolved[path] = self._resolved.get(real, real)
        return self._resolved[path]

    def has_file(self, path: str) -> bool:
        """Return True if the file at `path` is frozen."""
        return os.path.basename(path) in self._file_names and self.resolve(path) in self.files

    def read_file(self, path: str) -> bytes:
        """Return the frozen contents of a file for which `has_file` is true."""
        with _READING:
            return self._zip.read(member_name(self.files[self.resolve(path)]))

    def _expand(self, name: str) -> str:
        return self.root if name == "." else os.path.join(self.root, name)


def member_name(name: str) -> str:
    """Return the name in the zip file for a path of the manifest. Pure."""
    name = os.fsencode(name).decode(errors="backslashreplace")  # zip needs valid UTF-8
    return f"outside{name}" if os.path.isabs(name) else f"project/{name}"


def compute_checksum(archive: bytes) -> bytes:
    """Return the bytes with which an undamaged archive ends. Pure."""
    return b"%08x" % zlib.crc32(memoryview(archive)[:-CHECKSUM_BYTES])


def read_own_file(path: str) -> bytes:
    """Read a file that decides which code runs.

    The file must belong to this user. Another user with write access to the job's folder could
    replace the file, but would then be its owner.

    Raises:
        ArchiveError: The file is missing, unreadable or another user's.
    """
    try:
        with open(path, "rb") as file:
            if (owner := os.fstat(file.fileno()).st_uid) != os.geteuid():
                raise ArchiveError(path, f"belongs to user {owner}, but must be your own")
            return file.read()
    except OSError as error:
        raise make_read_error(path, error) from None


def make_read_error(path: str, error: OSError) -> ArchiveError:
    """Describe a failed read, and ask for a retry if the file system is at fault. Pure."""
    permanent = (FileNotFoundError, PermissionError, IsADirectoryError, NotADirectoryError)
    exit_code = _EXIT_DATA if isinstance(error, permanent) else _EXIT_RETRY
    return ArchiveError(path, f"cannot be read: {error.strerror}", exit_code)


def _read_verified(path: str) -> bytes:
    data = read_own_file(path)
    if len(data) <= CHECKSUM_BYTES or not data.endswith(compute_checksum(data)):
        raise ArchiveError(path, "is damaged")
    return data


def _locate_root(path: str, manifest: dict[str, Any]) -> str:
    """Derive the folder of the submission from the place of the archive below it."""
    folder = os.path.dirname(os.path.abspath(path))
    suffix = os.sep + manifest["job_folder"]
    # If runs/ is a link, the path of its target says nothing about the folder of the submission.
    if folder == manifest["real_job_folder"] or not folder.endswith(suffix):
        return os.path.realpath(str(manifest["root"]))
    return os.path.realpath(folder.removesuffix(suffix) or os.sep)
