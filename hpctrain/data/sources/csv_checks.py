"""Refuses what pandas would misread in a CSV file: stray quotation marks and repeated names.

pandas has no strict mode and tells no line numbers, so the `csv` module reads the file beforehand.
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from shlex import quote
from typing import Any

from hpctrain.data.file_io import DecompressingReader, open_decompressed
from hpctrain.data.sources import csv_sniffer
from hpctrain.data.sources.chunked_text_reader import iter_size_checked_chunks
from hpctrain.data.sources.csv_sniffer import BLANKS, NAMELESS, clean_name, is_number
from hpctrain.errors import DataError

_MAX_CELL_CHARACTERS = 2**31 - 1
_MAX_CHANCE_LINES = 6
"""Up to this many lines of a quoted text may look like rows by chance."""
_MAX_LISTED = 100


@dataclass(frozen=True)
class ColumnUse:
    """The columns that a reader takes from a table, by their normalized names."""

    named: Collection[str]
    left_out: Collection[str] = ()
    takes_others: bool = False

    def takes(self, name: str) -> bool:
        is_other = name not in self.left_out and not re.match(NAMELESS, name)
        return name in self.named or (self.takes_others and is_other)


@dataclass
class _Record:
    """A row of a file, which has several lines if a quoted cell has line breaks."""

    number: int
    """The number of its first line, counted from 1."""
    lines: list[str]
    cells: list[str] | None = None
    """None for a line that has no quotation mark, and was not split."""
    is_strict: bool = True
    is_closed: bool = True


def prepare_csv(
    path: Path, options: dict[str, Any], use: ColumnUse, rows: int | None = None
) -> dict[str, Any]:
    """Check a CSV file, or its first `rows` rows, and return the options that read it. Local.

    A flaw that changes neither the rows nor a column in `use` is accepted.

    Raises:
        DataError: pandas would misread the file. The message names the line.
        ConfigError: pandas does not know an option.
    """
    has_marks = True
    if rows is None:
        # The limits come first, because the check below holds a whole line in memory.
        with DecompressingReader(path) as stream:
            n_quoted_chunks = sum(b'"' in chunk for chunk in iter_size_checked_chunks(stream))
        # In another encoding than those of ASCII and Unicode, the mark may be another byte.
        has_marks = bool(n_quoted_chunks or {"quotechar", "encoding"} & options.keys())
    options = csv_sniffer.find_header(path, options, {*use.named, *use.left_out}) | options
    layout = csv_sniffer.detect_layout(path, options)
    if len(layout["sep"]) > 1 and layout["sep"] != BLANKS:
        return options  # With a pattern as the separator, pandas knows no quoting.
    if layout.get("lineterminator", "\n") not in ("\n", "\r"):
        return options  # The csv module knows no other line ending.
    earlier_limit = csv.field_size_limit(_MAX_CELL_CHARACTERS)
    try:
        with (
            DecompressingReader(path).wrap_read_errors(),
            io.TextIOWrapper(open_decompressed(path), layout["encoding"], "replace") as file,
        ):
            _Checker(path, layout, use).check(file, rows or options.get("nrows"), has_marks)
    finally:
        csv.field_size_limit(earlier_limit)
    return options


class _Checker:
    """Reads a file in the dialect that pandas will use, and raises `DataError` at a flaw."""

    def __init__(self, path: Path, layout: dict[str, Any], use: ColumnUse) -> None:
        self._path = path
        self._layout = layout
        self._use = use
        self._has_blanks = layout["sep"] == BLANKS
        self._sep = " " if self._has_blanks else layout["sep"]
        self._mark = layout.get("quotechar", '"')
        self._dialect = {
            "delimiter": self._sep,
            "quotechar": self._mark,
            "quoting": csv.QUOTE_NONE if layout.get("quoting") == 3 else csv.QUOTE_MINIMAL,
            "doublequote": layout.get("doublequote", True),
            "escapechar": layout.get("escapechar"),
            "skipinitialspace": self._has_blanks or layout.get("skipinitialspace", False),
        }
        self._names: list[str] = []
        self._has_needed_quotes = False
        """True once a cell has shown that the file's writer quotes."""
        self._suspect: _Record | None = None

    def check(self, file: Iterator[str], rows: int | None, has_marks: bool) -> None:
        """Check the header, and up to `rows` rows if they may have quotation marks or copies."""
        with csv_sniffer.explain_pandas_errors(self._path):
            csv.reader([], **self._dialect)  # It rejects the same options as pandas does.
            records = self._iter_table_records(file)
            header = None
            if self._layout.get("header", None if "names" in self._layout else 0) is not None:
                position = self._layout.get("header")
                header = next(islice(records, position if type(position) is int else 0, None), None)
            body = islice(records, rows)
        copies = {}
        if "names" in self._layout:
            self._names = [clean_name(name) for name in self._layout["names"]]
            if twice := [name for name, count in Counter(self._names).items() if count > 1]:
                raise DataError(
                    f"{self._path}: has two columns with the name {twice[0]}; rename one in the "
                    "last comment line above the rows, or in data.options"
                )
        elif header:
            self._names = [clean_name(cell) for cell in self._split(header)]
            self._check_quotes(header)
            copies = self._find_needless_copies(header)
        if not (has_marks or copies):
            return
        for record in body:
            self._check_quotes(record)
            for copy, first in copies.items():
                cells = dict(enumerate(self._split(record)))
                if header and cells.get(copy, "").strip() != cells.get(first, "").strip():
                    self._refuse_copy(header, copy, f", which differ in line {record.number:,}")
        if self._suspect and not self._has_needed_quotes:
            self._refuse_joined_rows(self._suspect)

    def _iter_table_records(self, file: Iterator[str]) -> Iterator[_Record]:
        """Yield the records that pandas does not skip."""
        skipped = self._layout.get("skiprows") or 0
        skipped = range(skipped) if isinstance(skipped, int) else set(skipped)
        if self._has_blanks:
            file = (line.replace("\t", " ").strip() + "\n" for line in file)
        number = 1
        for index, line in enumerate(file):
            is_comment = line[0] == self._layout.get("comment")
            record = _Record(number, [line])
            if self._mark in line and not is_comment:
                self._parse(record, file)
            number += len(record.lines)
            if index not in skipped:
                if line.strip(" \n") and not is_comment:
                    yield record
            elif line.startswith("#") and len(record.lines) > 1:
                self._refuse_quote(record, "in a comment hides the lines below it")

    def _parse(self, record: _Record, file: Iterator[str]) -> None:
        """Split a record into cells, and take its further lines from the file."""

        def iter_lines() -> Iterator[str]:
            # Before Python 3.11, the csv module rejects this character.
            yield from (line.replace("\0", "") for line in record.lines[:])
            for line in file:
                record.lines.append(line)
                yield line.replace("\0", "")
            record.is_closed = False

        try:
            record.cells = next(csv.reader(iter_lines(), strict=True, **self._dialect))
        except csv.Error:
            record.is_strict = False
            record.cells = next(csv.reader(iter_lines(), **self._dialect))

    def _split(self, record: _Record) -> list[str]:
        return record.cells or self._split_without_quoting(record.lines[0])

    def _split_without_quoting(self, line: str) -> list[str]:
        return line.split() if self._has_blanks else line.removesuffix("\n").split(self._sep)

    def _check_quotes(self, record: _Record) -> None:
        if record.cells is None or "quoting" in self._layout:
            return
        if not record.is_closed:
            self._refuse_quote(record, "opens a cell that never ends")
        if not record.is_strict:
            self._check_text_after_quotes(record)
        if len(record.lines) > 1 and self._looks_like_rows(record):
            if len(record.lines) > _MAX_CHANCE_LINES:
                self._refuse_joined_rows(record)
            self._suspect = self._suspect or record
        elif record.is_strict and not self._has_needed_quotes:
            self._has_needed_quotes = any(self._sep in c or "\n" in c for c in record.cells)

    def _check_text_after_quotes(self, record: _Record) -> None:
        """Refuse a cell such as `"Up" is a film`, from which pandas removes the marks."""
        written = "".join(record.lines)
        for name, cell in zip(self._names, self._split(record), strict=False):
            text = cell.strip()
            if text in written or text.replace(self._mark, 2 * self._mark) in written:
                continue
            if "\n" in cell and cell.count(self._sep) >= len(self._names) - 1:
                self._refuse_joined_rows(record)
            if self._use.takes(name):
                self._refuse_quote(record, f"opens a cell of {name}, but does not enclose it")

    def _looks_like_rows(self, record: _Record) -> bool:
        """Return True if nearly every line of a record would be a row without its quoting.

        Two stray marks, as in `"quiet` and `12"`, are valid CSV, so only the content can tell.
        """
        cells = self._split(record)
        kinds = {at: _classify(cell) for at, cell in enumerate(cells) if "\n" not in cell}

        def is_row(line: str) -> bool:
            parts = self._split_without_quoting(line)
            if len(parts) != len(self._names) or not kinds:
                return False
            alike = sum(_classify(part) == kinds.get(at) for at, part in enumerate(parts))
            return 2 * alike >= len(kinds)

        lines = [line for line in record.lines if line.strip()]
        return sum(map(is_row, lines)) > 0.75 * len(lines)

    def _refuse_joined_rows(self, record: _Record) -> None:
        last = record.number + len(record.lines) - 1
        self._refuse_quote(record, f"joins the rows up to line {last:,} into one")

    def _refuse_quote(self, record: _Record, problem: str) -> None:
        if "quoting" in self._layout:
            return
        remedy = (
            f"{self._path}, line {record.number:,}: a quotation mark {problem}. Correct it, or "
            "read all quotation marks as text with data.options = { quoting = 3 }"
        )
        if record.is_closed:
            remedy += (
                ". If the quotes are meant so, or to resume a run that has read the file in this "
                "way, add --set data.options.quoting=0"
            )
        raise DataError(remedy)

    def _find_needless_copies(self, header: _Record) -> dict[int, int]:
        """Check repeated names, and return the unused copies that must equal their first column.

        A copy is accepted if the configuration has the name that pandas gives it, such as price.1.
        """
        written = self._names
        if len({*filter(None, written)}) == len([*filter(None, written)]):
            return {}
        self._names = csv_sniffer.name_columns(self._split(header))
        selected = self._layout.get("usecols")
        firsts: dict[str, int] = {}
        copies = {}
        for at, name in enumerate(self._names):
            first = firsts.setdefault(written[at], at)
            is_known = name in self._use.named or name in self._use.left_out
            is_dropped = isinstance(selected, list) and not {at, name} & {*selected}
            if first == at or not written[at] or is_known or is_dropped:
                continue
            if self._use.takes(name):
                self._refuse_copy(header, at, "")
            if self._use.takes(written[at]):
                copies[at] = first
        return copies

    def _refuse_copy(self, header: _Record, at: int, difference: str) -> None:
        name = clean_name(self._split(header)[at])
        copy = self._names[at]
        problem = f"{self._path}, line {header.number:,}: has two columns with the name {name}"
        if copy == name:  # They differ only in blanks, so pandas does not number them.
            raise DataError(f"{problem}; rename one")
        remedy = f"A run that began on this file resumes if you rename the later one to {copy}"
        if self._use.takes(copy):
            inputs = [n for n in self._names if self._use.takes(n) and n not in self._use.named]
            remedy = f'data.leave_out = ["{copy}"] drops the later one. {remedy}'
            if len(inputs) <= _MAX_LISTED and "usecols" not in self._layout:
                setting = "data.inputs=" + json.dumps(inputs, ensure_ascii=False)
                remedy += f", or with --set {quote(setting)}"
        raise DataError(f"{problem}{difference}; rename or delete one. {remedy}")


def _classify(cell: str) -> str:
    """Name the kind of a cell's content. In prose, a blank follows a comma or a semicolon."""
    if not cell.strip():
        return "empty"
    return ("number" if is_number(cell) else "text") + (" after a blank" if cell[0] == " " else "")
