"""Quick validation of CSV and LIBSVM files for `hpctrain check`, without importing torch."""

from __future__ import annotations

import importlib.util
from pathlib import Path

from hpctrain.data.config import Libsvm, NamedColumns, Source, TextTable
from hpctrain.data.file_io import DecompressingReader
from hpctrain.data.required_files import find_required_files, list_row_functions
from hpctrain.data.sources.chunked_text_reader import MAX_LINE_BYTES, iter_size_checked_chunks
from hpctrain.data.sources.table_parts import find_tables
from hpctrain.errors import BackendError, warn_user

PREVIEW_BYTES = 2 * MAX_LINE_BYTES
"""Bytes read from each file. Login nodes are shared, so large files are not read in full."""
PREVIEW_ROWS = 1000
PREVIEW_FILES = 8


def check_csv_and_libsvm_files(source: Source) -> str:
    """Validate the start of CSV and LIBSVM files, and parse a small table in full.

    Returns:
        What has not been checked, as a phrase; "" if everything has.

    Raises:
        DataError: a file is beyond a limit (docs/development/input-limits.md), or the rows that
            were read cannot be used.
        ConfigError: a key does not fit the table's columns.
    """
    if not isinstance(source, NamedColumns | TextTable | Libsvm):
        return ""
    if functions := list_row_functions(source):
        return f"the rows; with --ranks 1, {' and '.join(functions.values())} is called"
    files = find_required_files(source) if isinstance(source, Libsvm) else find_tables(source)[0]
    # Reading also checks the size limits, which is all that is checked of LIBSVM files here.
    is_few = len(files) <= PREVIEW_FILES
    small = [is_few and not path.is_dir() and _is_small_text_file(path) for path in files.values()]
    if isinstance(source, Libsvm):
        return "the samples in the LIBSVM files; with --ranks 1, they are read"
    if not importlib.util.find_spec("pandas"):  # it may exist only in the job's container
        return "the table, because pandas is not installed here"
    from hpctrain.data.sources.tabular import check_first_rows, parse_table_for_loading

    try:
        if isinstance(source, TextTable):
            return _check_text_table(source, files, is_small=all(small))
        if all(small):
            for text in parse_table_for_loading(source).metadata["warnings"]:
                warn_user(f"warning: {text}")
            return ""
        check_first_rows(source, PREVIEW_ROWS)
    except BackendError:
        return "the table, because pyarrow is not installed here"
    return f"the table's rows after the first {PREVIEW_ROWS:,}; with --ranks 1, all are read"


def _check_text_table(source: TextTable, files: dict[str, Path], *, is_small: bool) -> str:
    from hpctrain.data.text_table.rows import CHUNK_ROWS
    from hpctrain.data.text_table.targets import check_rows, split_table

    if is_small:
        split_table(source, files)
        return "the texts' tokens; with --ranks 1, they are tokenized"
    for path in files.values():
        check_rows(source, path, n_chunks=1)
    return f"the table's rows after the first {CHUNK_ROWS:,}; with --ranks 1, all are tokenized"


def _is_small_text_file(path: Path) -> bool:
    """Return True if a file ends within `PREVIEW_BYTES`; raise DataError beyond a size limit."""
    with DecompressingReader(path) as stream:
        for _ in iter_size_checked_chunks(stream):
            if stream.offset > PREVIEW_BYTES:
                return False
    return True
