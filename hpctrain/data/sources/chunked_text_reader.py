"""Reads CSV and LIBSVM files in chunks, within the limits of docs/development/input-limits.md."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.data.file_io import DecompressingReader
from hpctrain.errors import DataError
from hpctrain.units import format_memory

MAX_FILE_BYTES = 64 << 30
MAX_LINE_BYTES = 16 << 20
"""This limit exceeds the chunk size, so only lines that span chunks need to be checked."""


def iter_size_checked_chunks(stream: DecompressingReader) -> Iterator[bytes]:
    """Yield the rest of a text file in chunks, enforcing the file and line size limits.

    Raises:
        DataError: The file or one of its lines is too long, or the file cannot be read.
    """
    with stream.wrap_read_errors():
        stored_bytes = stream.path.stat().st_size
    line_bytes = 0  # the length so far of the line that continues into the next chunk
    for chunk in stream.iter_chunks():
        if max(stored_bytes, stream.offset) > MAX_FILE_BYTES:
            raise DataError(
                f"{stream.path}: is larger than {format_memory(MAX_FILE_BYTES)}, the limit for a "
                "text file that is parsed in memory; convert it to .npy or HDF5 and use "
                'data.kind = "arrays"'
            )
        breaks = [at for at in (chunk.find(b"\n"), chunk.find(b"\r")) if at >= 0]
        line_bytes += min(breaks, default=len(chunk))
        if line_bytes > MAX_LINE_BYTES:
            raise DataError(
                f"{stream.path}: a line is longer than {format_memory(MAX_LINE_BYTES)}, the limit; "
                "check that it is a text file with one sample per line"
            )
        if breaks:
            last_break = max(chunk.rfind(b"\n"), chunk.rfind(b"\r"))
            line_bytes = len(chunk) - 1 - last_break
        yield chunk
