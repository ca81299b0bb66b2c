"""Reads CSV files with pandas, detecting encoding, separator, decimal mark and header row."""

from __future__ import annotations

import codecs
import csv
import io
import re
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from itertools import dropwhile, groupby, islice
from pathlib import Path
from typing import IO, Any

import numpy as np

from hpctrain.data.file_io import DecompressingReader, open_decompressed
from hpctrain.data.sources.categorical_columns import to_unicode_nfc
from hpctrain.data.sources.chunked_text_reader import iter_size_checked_chunks
from hpctrain.data.text_encoding import find_encoding
from hpctrain.errors import ConfigError, DataError

MAX_COLUMNS = 100_000
_START_LINES = 10_000
_START_ROWS = 20
"""The layout is inferred from the first `_START_ROWS` rows within `_START_LINES` lines."""
SEPARATORS = (";", "\t", "|", ",")
"""The candidate separators. If several fit equally well, the earliest is chosen."""
BLANKS = r"\s+"
NAMELESS = r"Unnamed: \d.*"
"""Matches the name that pandas gives to an unnamed column, such as a row index."""
_NUMBER = re.compile(r"[-+]?[.,]?\d[\d.,]*([eE][-+]?\d+)?")
# Matches a quoted cell: its opening quote comes first, or follows a separator or a blank.
_QUOTED = re.compile(r'"(?<![^,;|\s]")[^"]*"')
_ARCHIVES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
"""The first bytes of .xlsx and .zip files, and of .xls files."""
_SUMMARY = re.compile(r"((grand|sub)[ -]?)?(totals?|sum|average|mean):?", re.IGNORECASE)
_PREVIEW_OPTIONS = {"dtype": str, "nrows": 1000}
SELECTING_OPTIONS = ("nrows", "skipfooter", "usecols")
_CELL_OPTIONS = {"decimal", "thousands", "dtype", "na_values", "keep_default_na", "low_memory"}
_AMBIGUOUS_DOTS = r"-?[1-9]\d{0,2}(\.\d{3})+"
"""A number with dots between its thousands, or with three decimals."""
_TITLE_MIN_CELLS = 3
"""If data rows have at least this many filled cells, a one-cell line above them is a title."""


def read_csv(path: Path, options: dict[str, Any], text_columns: Collection[str] = ()) -> Any:
    """Read a plain or compressed CSV file into a pandas DataFrame.

    Args:
        path: The file.
        options: Arguments of `pandas.read_csv`. They override what is detected: the encoding
            (UTF-8, UTF-16), the separator, decimal commas, and lines above the header (comments,
            a title, `sep=`).
        text_columns: The columns that stay text, even if they look like numbers.

    Raises:
        DataError: The file cannot be read as a table, or its number format is ambiguous.
        ConfigError: pandas does not know an option.
    """
    import pandas

    with DecompressingReader(path) as stream:
        raw = b"".join(iter_size_checked_chunks(stream))
    kwargs = _choose_options(path, raw, lambda: io.BytesIO(raw), options)
    with explain_pandas_errors(path):
        if text_columns:
            kwargs["dtype"] = _choose_text_dtypes(io.BytesIO(raw), kwargs, text_columns)
        frame = pandas.read_csv(io.BytesIO(raw), **kwargs)
    if not isinstance(frame, pandas.DataFrame):
        raise ConfigError("data.options: the table is read whole; remove chunksize and iterator")
    # The parser gives each column its own array. A copy joins them, so that later steps are fast.
    frame = _drop_repeated_headers(frame.copy(), kwargs)
    return frame.dropna(how="all")  # Spreadsheets often export empty rows at the end.


def iter_csv(
    path: Path, options: dict[str, Any], text_columns: Collection[str], rows: int
) -> Iterator[Any]:
    """Yield a CSV file as DataFrames of `rows` rows, detecting its layout like `read_csv`.

    The columns in `text_columns` stay text. Options that select rows or columns are ignored,
    because they were meant for the training file.
    """
    import pandas

    options = {key: value for key, value in options.items() if key not in SELECTING_OPTIONS}
    with DecompressingReader(path) as stream, ExitStack() as files:

        def reopen() -> IO[bytes]:
            return files.enter_context(open_decompressed(path))

        kwargs = _choose_options(path, _read_start(path), reopen, options)
        with explain_pandas_errors(path):
            kwargs["dtype"] = _choose_text_dtypes(reopen(), kwargs, text_columns)
            chunks = pandas.read_csv(reopen(), **kwargs | {"chunksize": rows})
        while True:
            with explain_pandas_errors(path), stream.wrap_read_errors():
                frame = next(chunks, None)
            if frame is None:
                return
            yield _drop_repeated_headers(frame, kwargs)


def _drop_repeated_headers(frame: Any, kwargs: dict[str, Any]) -> Any:
    """Return a DataFrame without the rows that repeat its names, as after `cat a.csv b.csv`."""
    import pandas

    if len(frame.columns) == 1:  # a list of words may well hold the word that names it
        return frame
    repeats = frame
    for name in frame:
        if len(repeats) and isinstance(name, str) and not re.match(NAMELESS, name):
            if frame[name].dtype.kind in "biuf":
                return frame  # A name would have made it a text. Comparing would be slow.
            # The second file may begin with a byte-order mark, which also hides its quotes.
            repeats = repeats[repeats[name].isin([name, f"\ufeff{name}", f'\ufeff"{name}"'])]
    if len(repeats) in (0, len(frame)):
        return frame
    # The names have turned the numbers in their columns into texts, so those are parsed again.
    text = frame.drop(repeats.index).to_csv(index=False, quoting=csv.QUOTE_ALL)
    return pandas.read_csv(io.StringIO(text), **{k: kwargs[k] for k in _CELL_OPTIONS & {*kwargs}})


def choose_encoding(path: Path, named: str | None) -> str:
    """Return a file's encoding. What the file shows wins over `named`, which may suit only another.

    Text in other encodings is almost never valid UTF-8, unless it is ASCII or has zero bytes.
    """
    with DecompressingReader(path) as stream:
        shown = find_encoding(stream.read(4))
    if not named or str(named).lower() == "utf-8" or shown in ("utf-16", "utf-32"):
        return shown  # UTF-16 and UTF-32 have these names if they have a byte-order mark.
    status = path.stat()
    version = (status.st_size, status.st_mtime_ns)
    is_utf8 = shown.startswith("utf-8") and _is_utf8_beyond_ascii(path.resolve(), version)
    return shown if is_utf8 else str(named)


@lru_cache
def _is_utf8_beyond_ascii(path: Path, _version: object) -> bool:
    """Read each version of a file only once, since every step of sniffing asks for its encoding."""
    with DecompressingReader(path) as stream, suppress(UnicodeError):
        texts = codecs.iterdecode(stream.iter_chunks(), "utf-8")
        return sum(not text.isascii() for text in texts) > 0
    return False


def clean_name(name: object) -> str:
    """Return a column's name without surrounding blanks, and normalized to Unicode NFC."""
    return to_unicode_nfc(str(name).strip())


def is_number(cell: str) -> bool:
    """Return True if a cell looks like a number, with any decimal mark."""
    return bool(_NUMBER.fullmatch(cell.strip(' "')))


def name_columns(cells: list[str]) -> list[str]:
    """Return the names that pandas gives to a header's cells, such as price.1 for a repeat."""
    import pandas

    line = io.StringIO()
    csv.writer(line).writerow(cells)
    line.seek(0)
    return [*map(clean_name, pandas.read_csv(line, nrows=0).columns)]


def split_header(line: str, sep: str) -> list[str]:
    """Return the names in a line that may be the header."""
    line = line[: csv.field_size_limit()].replace("\0", "")
    cells = line.split() if sep == BLANKS else next(csv.reader([line], delimiter=sep), [])
    return [clean_name(cell.strip('" ')) for cell in cells]


def detect_layout(path: Path, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options, completed with the encoding, the separator and the lines to skip."""
    options = options | {"encoding": choose_encoding(path, options.get("encoding"))}
    layout = _infer_read_csv_options(path, read_first_lines(path, options), options) | options
    return layout | {"sep": str(layout.get("delimiter", layout.get("sep", ",")))}


def find_header(path: Path, options: dict[str, Any], names: set[str]) -> dict[str, Any]:
    """Return the options that find the columns `names` in a file whose first lines begin with #.

    Such a line may be a comment, the header itself, or NumPy's header after a "# ". Only the
    expected names tell which. Returns {} if the detected layout has them, or if no line does.
    """
    if options.keys() & {"skiprows", "header", "names"}:
        return {}
    layout = detect_layout(path, options)
    lines = read_first_lines(path, options)
    sep = layout["sep"]
    first_row = layout.get("skiprows", len(lines))
    if first_row >= len(lines) or (len(sep) > 1 and sep != BLANKS):
        return {}
    cells = split_header(lines[first_row], sep)
    fits_numpy = names <= {*map(clean_name, layout.get("names", ()))}
    # Below NumPy's header "# 0,1,2", a row may hold the same numbers by chance.
    if names <= {*cells} and not (fits_numpy and all(map(is_number, cells))):
        return {"skiprows": first_row, "header": 0}
    if "comment" in options or fits_numpy:
        return {}
    for number in reversed(range(first_row)):
        line = lines[number]
        if not line.startswith("#"):
            continue
        # Between blanks, a lone # is no column.
        if names <= {*split_header(line, sep)} and not (sep == BLANKS and line[1:2].isspace()):
            return {"skiprows": number, "header": 0}
        if names <= {*(cells := split_header(line.lstrip("# "), sep))}:
            return {"skiprows": number + 1, "names": cells}
    return {}


def _choose_text_dtypes(
    file: IO[bytes], kwargs: dict[str, Any], text_columns: Collection[str]
) -> dict[Any, type]:
    """Return the `dtype` argument that keeps these columns as text, by their names in the file."""
    import pandas

    names = pandas.read_csv(file, **kwargs | {"nrows": 1, "skipfooter": 0}).columns
    return {name: str for name in names if clean_name(name) in text_columns}


def _choose_options(
    path: Path, start: bytes, reopen: Callable[[], IO[bytes]], options: dict[str, Any]
) -> dict[str, Any]:
    """Return the arguments of `pandas.read_csv` for a file that begins with `start`."""
    import pandas

    encoding = choose_encoding(path, options.get("encoding"))
    sniffed = _infer_read_csv_options(path, _decode_first_lines(path, start, encoding), options)
    kwargs = {"index_col": False, "low_memory": False, "na_values": [""]}
    kwargs |= sniffed | options | {"encoding": encoding}
    if "delimiter" in options:
        kwargs.pop("sep", None)
    if kwargs.get("sep") in (";", "\t") and not {"decimal", "thousands"} & options.keys():
        with explain_pandas_errors(path):
            texts = pandas.read_csv(reopen(), **kwargs | _PREVIEW_OPTIONS)
            if kwargs["sep"] == ";":
                _reject_ambiguous_decimals(path, texts)
            kwargs["decimal"] = "," if _has_decimal_commas(texts) else "."
    return kwargs


@contextmanager
def explain_pandas_errors(path: Path) -> Iterator[None]:
    """Turn the errors and parser warnings of `pandas.read_csv` into errors with a remedy."""
    import pandas

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", pandas.errors.ParserWarning)
            yield
    except (TypeError, LookupError, AttributeError, NotImplementedError) as error:
        raise ConfigError(f"data.options were rejected by pandas.read_csv: {error}") from None
    except pandas.errors.ParserWarning:
        raise DataError(
            f"{path}: rows have more values than there are names. If each row begins with a label "
            "or an index, set data.options = { index_col = 0 }"
        ) from None
    except UnicodeDecodeError:
        raise DataError(
            f'{path}: is not UTF-8; for Windows files: data.options = {{ encoding = "cp1252" }}'
        ) from None
    except pandas.errors.EmptyDataError:
        raise DataError(f"{path}: is empty; it needs a line of column names, then rows") from None
    except ValueError as error:  # The parser errors of pandas derive from ValueError.
        if "out of memory" in str(error):
            raise MemoryError from None
        raise DataError(
            f"{path}: {str(error).strip()}. Rows above the names are left out with data.options = "
            '{ skiprows = 1 }, comments with { comment = "#" }'
        ) from None


def check_column_count(path: Path, n_columns: int) -> None:
    """Refuse a table with more than `MAX_COLUMNS` columns.

    Raises:
        DataError: The message names the limit.
    """
    if n_columns > MAX_COLUMNS:
        raise DataError(
            f"{path}: has {n_columns:,} columns, and the limit is {MAX_COLUMNS:,}; convert it to "
            '.npy or HDF5 and use data.kind = "arrays"'
        )


def read_first_lines(path: Path, options: dict[str, Any]) -> list[str]:
    """Return the lines of a CSV file in which its header is looked for."""
    encoding = choose_encoding(path, options.get("encoding"))
    return _decode_first_lines(path, _read_start(path), encoding)


def _read_start(path: Path) -> bytes:
    with DecompressingReader(path) as stream:
        return b"".join(islice(iter_size_checked_chunks(stream), 1))


def _decode_first_lines(path: Path, raw: bytes, encoding: str) -> list[str]:
    """Decode the first lines of a CSV file, from which its separator and header are detected."""
    if raw.startswith(_ARCHIVES):
        raise DataError(f"{path}: is an Excel file or another archive; save the sheet as CSV")
    lines = []
    n_rows = 0
    try:
        for line in islice(io.TextIOWrapper(io.BytesIO(raw), encoding, "replace"), _START_LINES):
            lines.append(line.removesuffix("\n"))
            if line.strip() and not line.startswith("#"):
                n_rows += 1
            if n_rows == _START_ROWS:
                break
    except (LookupError, TypeError, UnicodeError) as error:
        raise ConfigError(f"data.options: {path} cannot be read as {encoding}: {error}") from None
    if lines and lines[0].startswith("```"):
        raise DataError(f"{path}: begins with a Markdown code fence; delete the lines with ```")
    # In UTF-16, every second byte of Latin text is zero.
    if lines and lines[0].count("\0") > len(lines[0]) // 3:
        raise DataError(
            f"{path}: is binary, or UTF-16 without a byte-order mark; save it as UTF-8, or set "
            'data.options = { encoding = "utf-16-le" }'
        )
    return lines


def _infer_read_csv_options(
    path: Path, lines: list[str], options: dict[str, Any]
) -> dict[str, Any]:
    """Infer options of `pandas.read_csv` from the first lines of a file, and check its width."""
    filled = [number for number, line in enumerate(lines) if line.strip()]
    rows = [number for number in filled if not lines[number].startswith("#")] or filled
    if not rows:
        return {}
    first = lines[rows[0]]
    # Quoted cells are removed, because separators inside them do not count.
    bare = _QUOTED.sub("", "\n".join(lines[number] for number in rows)).split("\n")
    for_excel = first.lower().startswith("sep=") and len(first) > len("sep=")
    if for_excel:
        sep = first[len("sep=")]
    else:
        given_sep = options.get("sep", options.get("delimiter"))
        is_usable = isinstance(given_sep, str) and len(given_sep) == 1
        sep = str(given_sep) if is_usable else _detect_separator(bare)
    check_column_count(path, max(_count_cells(row, sep) for row in bare))
    if for_excel:
        return {"sep": sep, "skiprows": rows[0] + 1}
    if sep != BLANKS and _count_filled_cells(lines[rows[-1]], sep) >= _TITLE_MIN_CELLS:
        # Skip the title lines, which have at most one filled cell.
        def is_title(number: int) -> bool:
            line = lines[number]
            is_row = "names" in options and sep in line and any(map(is_number, line.split(sep)))
            return _count_filled_cells(line, sep) < 2 and not is_row

        rows = [*dropwhile(is_title, rows)]
        first = lines[rows[0]]
    above = [number for number in filled if number < rows[0] and lines[number].startswith("#")]
    if "names" in options:
        # Without a header, a line such as "#1,2.5" is the first row and no comment.
        numbers = [*map(is_number, first.split(sep)[1:])]
        alike = [n for n in above if [*map(is_number, lines[n].split(sep)[1:])] == numbers]
        return {"sep": sep, "skiprows": alike[0] if alike and any(numbers) else rows[0]}
    is_header = options.get("header") == 0 or options.get("skiprows") in above
    has_word = re.search(r"[^\W\d_]{2}", first)  # two letters in a row
    if above and not has_word and not is_header:
        # `numpy.savetxt` writes the column names as a comment line.
        names = lines[above[-1]].lstrip("# ")
        split = names.split(None if sep == BLANKS else sep)
        return {"sep": sep, "skiprows": rows[0], "names": [name.strip('" ') for name in split]}
    return {"sep": sep, "skiprows": rows[0]}


def _detect_separator(rows: list[str]) -> str:
    """Choose the separator that splits the most consecutive rows into equally many cells.

    Blanks also occur inside cells, so they are chosen only where no separator fits half the rows.
    """
    fits = {sep: _longest_run_of_equal_width(rows, sep) for sep in SEPARATORS}
    best = max(fits, key=fits.__getitem__)
    if 2 * fits[best] >= len(rows):
        return best
    if not fits[best]:
        return BLANKS
    blanks_fit_all_rows = _longest_run_of_equal_width(rows, BLANKS) == len(rows)
    if blanks_fit_all_rows and best not in rows[0]:
        return BLANKS
    return best


def _longest_run_of_equal_width(rows: list[str], sep: str) -> int:
    """Return the most consecutive CSV rows that have the same number of cells (above 1).

    This scores how well a candidate separator fits the file.
    """
    widths = (_count_cells(row, sep) for row in rows)
    return max((len(list(run)) for width, run in groupby(widths) if width > 1), default=0)


def _count_cells(row: str, sep: str) -> int:
    return len(row.split()) if sep == BLANKS else row.count(sep) + 1


def _count_filled_cells(line: str, sep: str) -> int:
    """Return the number of non-empty cells in a CSV line."""
    return sum(bool(cell.strip(' "')) for cell in line.split(sep))


def _has_decimal_commas(texts: Any) -> bool:
    """Return True if a CSV table writes decimals with a comma, as in 3,14.

    That is so if some comma cannot be a thousands separator and no number has a decimal point.
    """
    cells = texts.stack()
    commas = cells[cells.str.fullmatch(r"[-+]?\d+,\d+")]
    thousands = commas.str.fullmatch(r"[-+]?[1-9]\d{0,2},\d{3}")
    return not thousands.all() and not cells.str.fullmatch(r"[-+]?\d*\.\d+").any()


def check_no_totals_row(path: Path, frame: Any) -> None:
    """Refuse a last row that holds a spreadsheet's totals instead of a sample."""
    if len(frame) < 2:
        return
    if evidence := _find_totals_label(frame) or _detect_column_sums_row(frame):
        raise DataError(
            f"{path}: {evidence}. data.options = {{ nrows = {len(frame) - 1} }} leaves it out, "
            f"and nrows = {len(frame)} keeps it"
        )


def _find_totals_label(frame: Any) -> str:
    """Detect a label such as "Total" in a table's last row, which marks a row of sums.

    Any text that does not fit the rest of its column counts. Returns a description for the error
    message, or "" if there is none.
    """
    import pandas

    for name, column in frame.select_dtypes(exclude="number").items():
        above = column.iloc[:-1]
        last = column.iloc[-1]
        if not isinstance(last, str):
            continue
        others = above.drop_duplicates().dropna().astype(str).str.strip().unique()
        has_few_categories = len(others) <= len(above) // 4
        # A column of names fails this test in its first cell, so the others are not parsed.
        parsed = (pandas.to_numeric(part, errors="coerce") for part in (above.head(1), above))
        numbers = all(part.notna().all() for part in parsed)
        may_be_label = numbers or has_few_categories or _SUMMARY.fullmatch(last.strip())
        if may_be_label and to_unicode_nfc(last.strip()) not in map(to_unicode_nfc, others):
            return f'{name} holds "{last[:40]}" in the last row only, like a row of sums'
    return ""


def _detect_column_sums_row(frame: Any) -> str:
    """Detect a table's last row in which most numbers are the sums of their columns.

    Returns a description for the error message, or "" if the row looks like an ordinary sample.
    """
    numbers = frame.select_dtypes("number")
    values_ND = numbers.to_numpy(np.float64, na_value=np.nan)
    above_ND = values_ND[:-1]
    last_D = np.nan_to_num(values_ND[-1])
    with np.errstate(all="ignore"):
        sums_D = np.isclose(last_D, np.nansum(above_ND, axis=0), rtol=1e-4, atol=0) & (last_D != 0)
        # Find the columns whose last value far exceeds all magnitudes above it; fmax ignores NaN.
        outside_D = np.abs(last_D) > 1.5 * np.fmax.reduce(np.abs(above_ND))
    # A small integer can equal its column's sum by chance. At least one matching value must
    # therefore be far out of range, or be a fractional sum of several terms.
    is_fractional_D = last_D % 1 > 0
    has_several_terms_D = (above_ND != 0).sum(0) > 1
    evident_D = sums_D & (outside_D | (is_fractional_D & has_several_terms_D))
    most_are_sums = 2 * sums_D.sum() > np.count_nonzero(last_D)
    if len(above_ND) < 3 or not evident_D.any() or not most_are_sums:
        return ""
    return f"the last row holds sums of the rows above it, as in {numbers.columns[sums_D][0]}"


def _reject_ambiguous_decimals(path: Path, texts: Any) -> None:
    """Reject columns such as 1.234 in semicolon-separated files: the dot may mark thousands."""
    for name, column in texts.items():
        cells = column.dropna()
        dotted = cells[cells.str.fullmatch(_AMBIGUOUS_DOTS)]
        if len(dotted) and cells.str.fullmatch(rf"{_AMBIGUOUS_DOTS}|-?\d{{1,3}}").all():
            raise DataError(
                f"{path}: {name} holds {dotted.iloc[0]}, which can be read in two ways: "
                'data.options = { decimal = "." } or { thousands = "." }'
            )
