"""Reads a file of lines from its end, so that the length of a run's record costs nothing."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path

from hpctrain.runs.bounded_read import open_file, require_short_line

_BLOCK_BYTES = 1 << 17


def newest_first(
    path: Path, word: bytes = b"", last_bytes: int | None = None
) -> Iterator[tuple[int, bytes]]:
    """Where a line starts, and the line with its line break; the last line first. Local.

    With `word` only the lines that contain it, which is much faster where they are rare; with
    `last_bytes` only the end of the file, of that size or up to a block more.

    Raises:
        OSError: the file is missing or cannot be read.
    """
    with open_file(path) as file:
        unread = file.seek(0, io.SEEK_END)
        end = 0 if last_bytes is None else max(unread - last_bytes, 0)
        rest = b""
        while unread > end:
            size = min(max(_BLOCK_BYTES, len(rest)), unread)
            unread -= size
            file.seek(unread)
            block = file.read(size) + rest
            # Up to its first line break a block holds the end of a line that starts before it.
            begun = block.find(b"\n") + 1 if unread else 0
            if unread and not begun:
                require_short_line(file, len(block))
                rest = block
                continue
            rest = block[:begun]
            if word not in block:
                continue
            start = unread + len(block)
            for line in reversed(io.BytesIO(block[begun:]).readlines()):
                start -= len(line)
                if word in line:
                    yield start, line
