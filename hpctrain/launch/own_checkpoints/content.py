"""Samples a checkpoint's bytes to tell new content from a mere change of timestamps.

A "match" is a file or folder that matches the pattern of `--checkpoints`.
"""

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
    """Return checksums of a match's largest files, by their paths within it."""
    checksums = {}
    largest = sorted(match.files, key=lambda path: (-match.files[path].st_size, path))
    for path in largest[:_MAX_FILES]:
        name = path.removeprefix(match.path)
        listed = match.files[path]
        if not listed.st_size:
            if name in old.checksums:
                checksums[name] = 0  # the file had content before, and is now empty
            continue
        with suppress(FileNotFoundError, PermissionError):
            checksum = _sample_file(path, listed.st_size)
            # Skip a file that was written after the listing, so that the next poll still detects
            # its new content.
            if os.stat(path).st_mtime_ns == listed.st_mtime_ns:
                checksums[name] = checksum
    return checksums


def is_touched(match: Checkpoint, old: Entry, new: Entry) -> bool:
    """Return True if a match's large files have got new times without being written."""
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
    """Return True if the sampled checksums prove that a match's content is unchanged."""
    if not old.checksums or old.n_large != new.n_large or len(match.files) > _MAX_FILES:
        return False
    has_same_checksums = old.checksums.items() <= new.checksums.items()  # a subset
    # In a large file, the samples can miss the few trained weights of a mostly frozen model. A zip
    # file is safe, because its sampled end holds the checksums of all members.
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
