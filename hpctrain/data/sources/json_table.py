"""Reads a table from JSON Lines, with one object per line, or from a JSON list of objects."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from hpctrain.data.file_io import DecompressingReader, open_decompressed
from hpctrain.data.sources.csv_sniffer import check_column_count, choose_encoding, clean_name
from hpctrain.data.text_encoding import find_encoding
from hpctrain.errors import ConfigError, DataError

_START_BYTES = 1024


def is_json(path: Path) -> bool:
    """Return True if a file begins with a JSON object, or with a list of them."""
    return bool(re.match(r'\s*(\[\s*)?\{\s*"', _read_start(path)))


def iter_json(
    path: Path, encoding: str | None, text_columns: Collection[str], rows: int | None
) -> Iterator[Any]:
    """Yield the objects as DataFrames of `rows` rows, or as one. An empty line is an empty row.

    `pandas.read_json` is not used, because it does not tell which line is damaged, and turns a
    column of integers into floats if one is missing.

    Raises:
        DataError: A line is no JSON object, or there are too many columns.
        ConfigError: There is no such encoding.
    """
    import pandas

    records = _iter_records(path, encoding)
    names: dict[str, None] = {}  # A key that the later objects lack is still a column.
    while chunk := list(islice(records, rows)):
        names |= {name: None for record in chunk for name in record}
        check_column_count(path, len(names))  # The frame has a cell for every key in every row.
        frame = pandas.DataFrame(chunk, columns=list(names), dtype=object)
        for name in names:
            if clean_name(name) not in text_columns:
                frame[name] = frame[name].infer_objects()
        yield frame


def _read_start(path: Path) -> str:
    """Return the first characters of a file."""
    with DecompressingReader(path) as stream:
        start = stream.read(_START_BYTES)
    return start.decode(find_encoding(start), "replace")


def _iter_records(path: Path, encoding: str | None) -> Iterator[dict[str, Any]]:
    number = 0
    try:
        with (
            DecompressingReader(path).wrap_read_errors(),
            io.TextIOWrapper(open_decompressed(path), choose_encoding(path, encoding)) as file,
        ):
            is_list = _read_start(path).lstrip().startswith("[")
            records = json.load(file) if is_list else (json.loads(s.strip() or "{}") for s in file)
            for number, record in enumerate(records, 1):
                if not isinstance(record, dict):
                    raise DataError(f'{path}, row {number:,}: is no object such as {{"text": "a"}}')
                yield record
    except json.JSONDecodeError as error:
        raise DataError(
            f"{path}, line {number + error.lineno:,}: is not valid JSON ({error.msg}, at "
            f"character {error.colno}); a JSONL file has one whole object on each line"
        ) from None
    except UnicodeError:
        raise DataError(
            f'{path}: is not UTF-8; for Windows files: data.options = {{ encoding = "cp1252" }}'
        ) from None
    except LookupError as error:
        raise ConfigError(f"data.options: {error}") from None
