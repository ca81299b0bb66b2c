"""Reads files that must fit into memory, up to a size limit. No torch, no MPI.

The limits are listed in docs/development/input-limits.md.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from hpctrain.errors import DataError
from hpctrain.units import format_memory

MAX_JSON_BYTES = 64 << 20
"""The limit for a JSON file, and for one line of a metrics log or a rank's log."""
_CHUNK_BYTES = 1 << 20


class OversizedOrSpecialFileError(OSError, DataError):
    """A file is too large or is not a regular file. As an OSError it counts as unreadable."""


def open_regular_file(path: Path, *, pipe: bool = False) -> BinaryIO:
    """Open a regular file for reading, without waiting for a device or a named pipe.

    Args:
        path: The file.
        pipe: Accept a pipe too. A pipe without a writer reads as empty.

    Raises:
        OversizedOrSpecialFileError: The path is a device, socket or pipe that is not accepted.
        OSError: The file is missing or cannot be read.
    """
    mode = os.stat(path).st_mode
    if pipe and stat.S_ISFIFO(mode):
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        os.set_blocking(descriptor, True)
        return open(descriptor, "rb")
    if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):
        # `open` rejects a folder itself
        message = f"{path}: is a device, pipe or socket; it must be a regular file"
        raise OversizedOrSpecialFileError(message)
    return open(path, "rb")


def read_lines(file: BinaryIO) -> Iterator[bytes]:
    """Yield the remaining lines of an open file.

    Raises:
        OversizedOrSpecialFileError: A line is too long.
    """
    while line := file.readline(MAX_JSON_BYTES + 1):
        check_line_length(file, len(line))
        yield line


def check_line_length(file: BinaryIO, n_bytes: int) -> None:
    """Raise `OversizedOrSpecialFileError` if a line of `n_bytes` is too long."""
    if n_bytes > MAX_JSON_BYTES:
        raise OversizedOrSpecialFileError(
            f"{file.name}: a line is longer than {format_memory(MAX_JSON_BYTES)}, the limit, so "
            "the file is damaged; delete that line or the file"
        )


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the object in a file such as env.json, or {} if it is missing or damaged."""
    try:
        value = json.loads(read_with_size_limit(path))
    except (OSError, ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def read_with_size_limit(
    path: Path, max_bytes: int = MAX_JSON_BYTES, *, pipe: bool = False
) -> bytes:
    """Read a whole file of at most `max_bytes`. `pipe` is as for `open_regular_file`.

    Raises:
        OversizedOrSpecialFileError: The file is larger, is not a regular file, or is an empty pipe.
        OSError: The file is missing or cannot be read.
    """
    content = bytearray()
    with open_regular_file(path, pipe=pipe) as file:
        info = os.fstat(file.fileno())
        # The bytes read count too, since a pipe has no size and a file may grow.
        while max(info.st_size, len(content)) <= max_bytes:
            if chunk := file.read(_CHUNK_BYTES):
                content += chunk
            elif not content and stat.S_ISFIFO(info.st_mode):
                message = f"{path}: is a pipe that nothing writes to; give a regular file"
                raise OversizedOrSpecialFileError(message)
            else:
                return bytes(content)
    raise OversizedOrSpecialFileError(
        f"{path}: is larger than {format_memory(max_bytes)}, the limit for such a file; check that "
        "it is the right file"
    )
