"""Quick validation of CSV and LIBSVM files for `hpctrain check`, without importing torch."""

from __future__ import annotations

import importlib.util
from pathlib import Path

from hpctrain.data.config import Libsvm, NamedColumns, Source
from hpctrain.data.file_io import FileStream
from hpctrain.data.sources.chunked_text_reader import MAX_LINE_BYTES, iter_checked_chunks

PREVIEW_BYTES = 2 * MAX_LINE_BYTES
"""Bytes read from each file. Login nodes are shared, so large files are not read in full."""


def check_text_files(source: Source) -> None:
    """Validate the start of CSV and LIBSVM files, and parse a small table in full. Local.

    Without pandas, which may exist only in the job's container, a table is not parsed.

    Raises:
        DataError: a file is beyond a limit (docs/limits.md), or a small table cannot be used.
        ConfigError: a key does not fit the table's columns.
    """
    if not isinstance(source, NamedColumns | Libsvm):
        return
    small = [not p.is_dir() and _ends_within_preview(p) for p in source.find_files().values()]
    if isinstance(source, NamedColumns) and all(small) and importlib.util.find_spec("pandas"):
        from hpctrain.data.sources.tabular import plan_table_load

        plan_table_load(source)


def _ends_within_preview(path: Path) -> bool:
    with FileStream(path) as stream:
        return all(stream.offset <= PREVIEW_BYTES for _ in iter_checked_chunks(stream))
