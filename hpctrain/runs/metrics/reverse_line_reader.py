"""Reads a file's lines from the end, so that finding recent metrics is fast in a long log."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path

from hpctrain.runs.size_limited_read import check_line_length, open_regular_file

_BLOCK_BYTES = 1 << 17


def read_lines_reversed(
    path: Path, substring: bytes = b"", last_bytes: int | None = None
) -> Iterator[tuple[int, bytes]]:
    """Yield the byte offset and content of each line of a file, from the last to the first.

    Lines include their line break. With `substring`, only lines that contain it are yielded, which
    is much faster if they are rare. With `last_bytes`, only that much of the file's end is read, or
    up to one block more.

    Raises:
        OSError: The file is missing or cannot be read.
    """
    with open_regular_file(path) as file:
        unread = file.seek(0, io.SEEK_END)
        end = 0 if last_bytes is None else max(unread - last_bytes, 0)
        rest = b""
        while unread > end:
            size = min(max(_BLOCK_BYTES, len(rest)), unread)
            unread -= size
            file.seek(unread)
            block = file.read(size) + rest
            # Up to its first line break a block holds the end of a line that starts before it.
            first_line_start = block.find(b"\n") + 1 if unread else 0
            if unread and not first_line_start:  # the whole block lies inside one line
                check_line_length(file, len(block))
                rest = block
                continue
            rest = block[:first_line_start]
            if substring not in block:
                continue
            start = unread + len(block)
            for line in reversed(io.BytesIO(block[first_line_start:]).readlines()):
                start -= len(line)
                if substring in line:
                    yield start, line
