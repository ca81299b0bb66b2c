"""Quick validation of CSV and LIBSVM files for `hpctrain check`, without importing torch."""

from __future__ import annotations

import importlib.util
from pathlib import Path

from hpctrain.data.config import Libsvm, NamedColumns, Source
from hpctrain.data.file_io import DecompressingReader
from hpctrain.data.sources.chunked_text_reader import MAX_LINE_BYTES, iter_size_checked_chunks

PREVIEW_BYTES = 2 * MAX_LINE_BYTES
"""Bytes read from each file. Login nodes are shared, so large files are not read in full."""


def check_csv_and_libsvm_files(source: Source) -> None:
    """Validate the start of CSV and LIBSVM files, and parse a small table in full. Local.

    Without pandas, which may exist only in the job's container, a table is not parsed.

    Raises:
        DataError: a file is beyond a limit (docs/reference/support-matrix.md), or a small table
            cannot be used.
        ConfigError: a key does not fit the table's columns.
    """
    if not isinstance(source, NamedColumns | Libsvm):
        return
    small = [not p.is_dir() and _is_small_text_file(p) for p in source.find_data_files().values()]
    if isinstance(source, NamedColumns) and all(small) and importlib.util.find_spec("pandas"):
        from hpctrain.data.sources.tabular import parse_table_for_loading

        parse_table_for_loading(source)


def _is_small_text_file(path: Path) -> bool:
    with DecompressingReader(path) as stream:
        return all(stream.offset <= PREVIEW_BYTES for _ in iter_size_checked_chunks(stream))
