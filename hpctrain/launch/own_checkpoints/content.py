"""Tells a match that only has new times from one with new content, by reading samples of it."""

from __future__ import annotations

import os
import zipfile
import zlib
from contextlib import suppress

from hpctrain.launch.own_checkpoints.listing import Checkpoint
from hpctrain.launch.own_checkpoints.record import Entry

_MAX_FILES = 16
_N_BLOCKS = 8
_BLOCK_BYTES = 32_768


def sample_checksums(match: Checkpoint, old: Entry) -> dict[str, int]:
    """Return checksums of a match's largest files, by their paths within it. Local."""
    checksums = {}
    largest = sorted(match.files, key=lambda path: (-match.files[path].st_size, path))
    for path in largest[:_MAX_FILES]:
        name = path.removeprefix(match.path)
        listed = match.files[path]
        if not listed.st_size:
            if name in old.checksums:
                checksums[name] = 0  # it has lost its content
            continue
        with suppress(FileNotFoundError, PermissionError):
            checksum = _sample_file(path, listed.st_size)
            # A write since the listing must still look new to the next poll.
            if os.stat(path).st_mtime_ns == listed.st_mtime_ns:
                checksums[name] = checksum
    return checksums


def is_touched(match: Checkpoint, old: Entry, new: Entry) -> bool:
    """Return True if a match's large files have got new times without being written. Local."""
    first = match.files.get(old.first_file)
    if first is None or first.st_ino != old.first_inode:
        return False
    if (old.n_large, old.largest_size) != (new.n_large, new.largest_size):
        return False
    files = match.large_files.values()
    changed = [file for file in files if not old.first_ns <= file.st_mtime_ns <= old.saved_ns]
    # Unlike a write, `touch` also sets the access time. A later read may advance it.
    if not old.checksums:
        return all(file.st_atime_ns == file.st_mtime_ns for file in changed)
    names = [path.removeprefix(match.path) for path in match.large_files]
    is_equal = all(old.checksums.get(name) == new.checksums.get(name) for name in names)
    return is_equal and all(file.st_atime_ns >= file.st_mtime_ns for file in changed)


def has_same_content(match: Checkpoint, old: Entry, new: Entry) -> bool:
    """Return True if the checksums are equal, and cover enough to need no other sign. Local."""
    if not old.checksums or old.n_large != new.n_large or len(match.files) > _MAX_FILES:
        return False
    has_same_checksums = old.checksums.items() <= new.checksums.items()  # a subset
    # Samples can miss the trained part of a frozen model, but an archive ends with its checksums.
    return has_same_checksums and all(
        file.st_size <= _N_BLOCKS * _BLOCK_BYTES or zipfile.is_zipfile(path)
        for path, file in match.files.items()
    )


def _sample_file(path: str, size: int) -> int:
    """Return a checksum of a file's size, of evenly spaced blocks and of its end."""
    checksum = zlib.crc32(str(size).encode())
    last = max(size - _BLOCK_BYTES, 0)
    stride = max(size // _N_BLOCKS, _BLOCK_BYTES)
    with open(path, "rb", buffering=0) as file:
        for offset in (*range(0, last, stride), last):
            checksum = zlib.crc32(os.pread(file.fileno(), _BLOCK_BYTES, offset), checksum)
    return checksum
