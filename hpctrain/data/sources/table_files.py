"""Reads a CSV, JSONL or Parquet table into DataFrames, whole or in chunks."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from hpctrain.data.file_io import DecompressingReader
from hpctrain.data.sources import csv_sniffer
from hpctrain.data.sources.csv_sniffer import check_column_count, clean_name, iter_csv, read_csv
from hpctrain.data.sources.json_table import is_json, iter_json
from hpctrain.errors import BackendError, ConfigError, DataError


def is_parquet(path: Path) -> bool:
    """Return True for a Parquet file, or a folder of them as Spark and pandas write it."""
    if path.suffix == ".arrow":  # `datasets` saves these, and pyarrow gives the same batches.
        return True
    if not path.is_dir():
        # A CSV header could also begin with Parquet's magic bytes PAR1, so require a binary byte
        # after them.
        with DecompressingReader(path) as stream:
            return bool(re.match(rb"PAR1[^ -~\t\r\n]", stream.read(5)))
    parts = (file for file in path.rglob("[!._]*") if file.is_file())
    if not any(map(is_parquet, parts)):
        raise DataError(f"{path}: is a folder without Parquet files; name a CSV or Parquet file")
    return True


def is_csv(path: Path) -> bool:
    """Return True for a table that is neither Parquet nor JSON."""
    return not is_parquet(path) and not is_json(path)


def read_dataframe(path: Path, options: dict[str, Any], text_columns: Collection[str] = ()) -> Any:
    """Read a whole table into a DataFrame with stripped, NFC-normalized column names."""
    import pandas

    if is_csv(path):
        frame = read_csv(path, options, text_columns)
        # The check for a totals row needs numeric columns, so skip it when columns are read as
        # text.
        if not text_columns and "nrows" not in options:
            csv_sniffer.check_no_totals_row(path, frame)
    elif not is_parquet(path):
        if unknown := sorted(options.keys() - {"encoding"}):
            raise ConfigError(f"data.options: {path} is JSON, and takes no {unknown[0]}; remove it")
        [frame] = iter_json(path, options.get("encoding"), text_columns, rows=None)
        frame = frame.dropna(how="all")
    else:
        try:
            if "columns" not in options:
                names = _open_dataset(path).schema.names  # They include pandas' unnamed index.
                check_column_count(path, sum(not n.startswith("__index_level_") for n in names))
            if path.suffix == ".arrow" and not options:
                frame = _open_dataset(path).to_table().to_pandas()
            else:
                frame = pandas.read_parquet(path, **options)
        except ImportError:
            raise BackendError(f"{path}: needs pyarrow: pip install pyarrow") from None
        except TypeError as error:
            raise ConfigError(
                f"data.options were rejected by pandas.read_parquet: {error}"
            ) from None
        except (ValueError, OSError, NotImplementedError) as error:
            raise DataError(f"{path}: cannot be read as Parquet: {error}") from None
        if all(frame.index.names):  # other programs see a named index as a column
            frame = frame.reset_index()
    return _clean_column_names(path, frame.reset_index(drop=True))


def iter_table_chunks(
    path: Path, options: dict[str, Any], text_columns: Collection[str], rows: int
) -> Iterator[Any]:
    """Yield a table as DataFrames of up to `rows` rows, numbered from 1. Local.

    Args:
        path: The table.
        options: The value of `data.options`; Parquet needs none of them here.
        text_columns: The columns of a CSV file that stay text, even if they look like numbers.
        rows: The number of rows per chunk. Empty rows are numbered, but not yielded.

    Raises the errors of `tabular.load_tabular_dataset`.
    """
    start = 1
    if is_parquet(path):
        frames = _iter_parquet(path, rows)
    elif is_json(path):
        frames = iter_json(path, options.get("encoding"), text_columns, rows)
    else:
        frames = iter_csv(path, options, text_columns, rows)
    for frame in frames:
        frame.index = range(start, start + len(frame))
        start += len(frame)
        yield _clean_column_names(path, frame.dropna(how="all"))


def _open_dataset(path: Path) -> Any:
    """Open a Parquet or Arrow table without reading its rows."""
    from pyarrow import dataset, ipc, memory_map

    if path.suffix == ".arrow":
        return dataset.dataset(ipc.open_stream(memory_map(str(path))).read_all())
    return dataset.dataset(path, partitioning="hive")


def _iter_parquet(path: Path, rows: int) -> Iterator[Any]:
    try:
        batches = _open_dataset(path).to_batches(
            batch_size=rows, batch_readahead=1, fragment_readahead=1
        )
        # `integer_object_nulls` keeps an empty cell from turning a batch's integers into floats.
        for batch in batches:
            yield batch.to_pandas(ignore_metadata=True, integer_object_nulls=True)
    except ImportError:
        raise BackendError(f"{path}: needs pyarrow: pip install pyarrow") from None
    except (ValueError, OSError, NotImplementedError) as error:
        raise DataError(f"{path}: cannot be read as Parquet: {error}") from None


def _clean_column_names(path: Path, frame: Any) -> Any:
    """Strip the names of a DataFrame's columns, normalize them to NFC, and refuse duplicates."""
    check_column_count(path, len(frame.columns))
    frame.columns = [*map(clean_name, frame.columns)]
    if len(twice := frame.columns[frame.columns.duplicated()]):
        raise DataError(f"{path}: has two columns with the name {twice[0]}; rename one")
    return frame
