"""Parses LIBSVM text files, validating every line so that errors can name the line number."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpctrain.data.file_io import DecompressingReader, strip_bom
from hpctrain.data.sources.chunked_text_reader import iter_size_checked_chunks
from hpctrain.errors import DataError

_NUMBER = rb"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
"""Matches a number unambiguously, so that a bad line fails without regex backtracking."""
_LINE = re.compile(rb"\s*" + _NUMBER + rb"(?:\s+\d+:" + _NUMBER + rb")*\s*")
_PAIR = re.compile(rb"\d+:" + _NUMBER)

MAX_FEATURES = 2**31 - 1
_COUNTS_FROM_0 = (
    ", but the first feature has index 1; set data.first_index = 0 if the file counts from 0"
)
_FLOAT32_MAX = np.finfo(np.float32).max


@dataclass(frozen=True)
class CsrMatrix:
    """A sparse matrix in CSR form: row r has the entries from ends[r - 1] to ends[r]."""

    ends: np.ndarray
    """(n,) int64 offset of the end of each row."""
    indices: np.ndarray
    """(entries,) int32, columns from 0; they ascend within a row."""
    values: np.ndarray
    """(entries,) float32 non-zero values."""

    @property
    def nbytes(self) -> int:
        """Memory used by the offset, index and value arrays, in bytes."""
        return self.ends.nbytes + self.indices.nbytes + self.values.nbytes

    def nnz_per_row(self) -> np.ndarray:
        """Return the number of stored entries in each row, shape (n,)."""
        return np.diff(self.ends, prepend=0)

    def select_rows(self, rows: np.ndarray) -> CsrMatrix:
        """Return a new sparse matrix with the given rows, in the given order."""
        rows = rows.astype(np.int64)  # `rows - 1` would wrap around for an unsigned 0
        starts = np.where(rows > 0, self.ends[rows - 1], 0)
        counts = self.ends[rows] - starts
        ends = np.cumsum(counts)
        # An entry's old position is its new one, plus the distance by which its row has moved.
        new_starts = ends - counts
        offsets = np.arange(counts.sum()) + np.repeat(starts - new_starts, counts)
        return CsrMatrix(ends, self.indices[offsets], self.values[offsets])

    def write_to_dense(self, dense: np.ndarray) -> None:
        """Write this sparse matrix into `dense`, a zero-filled array (n, columns)."""
        rows = np.repeat(np.arange(len(self.ends)), self.nnz_per_row())
        dense[rows, self.indices] += self.values


@dataclass(frozen=True)
class LibsvmFile:
    """The parsed contents of a LIBSVM file: sparse features, labels and line numbers."""

    path: Path
    rows: CsrMatrix
    labels: np.ndarray
    """(n,) float64, as written."""
    lines: np.ndarray
    """(n,) line number of each example, from 1."""
    n_features: int


def parse_libsvm_file(path: Path, *, first_index: int, n_features: int | None) -> LibsvmFile:
    """Parse and validate a LIBSVM file into sparse features and labels.

    Raises:
        DataError: names the file, the line and what is wrong with it.
    """
    with DecompressingReader(path) as stream:
        blocks = _iter_line_blocks(stream)
        parts = [_parse_lines(path, *block, first_index, n_features) for block in blocks]
    lines, labels, counts, indices, values = map(np.concatenate, zip(*parts, strict=True))
    if not len(lines):
        raise DataError(f"{path}: holds no example")
    # A file without any entry still gets one column.
    width = n_features or max(1, int(indices.max(initial=-1)) + 1)
    return LibsvmFile(path, CsrMatrix(np.cumsum(counts), indices, values), labels, lines, width)


def _iter_line_blocks(stream: DecompressingReader) -> Iterator[tuple[int, list[bytes]]]:
    """Yield (number of the first line, complete lines) for each chunk of a file."""
    chunks = iter_size_checked_chunks(stream)
    number = 1
    rest = [strip_bom(stream.path, next(chunks, b""))]
    for piece in chunks:
        head, newline, tail = piece.rpartition(b"\n")
        if newline:
            lines = b"".join([*rest, head]).split(b"\n")
            yield number, lines
            number = number + len(lines)
            rest = []
        rest.append(tail)
    yield number, b"".join(rest).split(b"\n")


def _parse_lines(
    path: Path, first: int, block: list[bytes], first_index: int, n_features: int | None
) -> tuple[np.ndarray, ...]:
    """Parse LIBSVM lines into arrays: (line numbers, labels, entry counts, columns, values)."""
    numbers = []
    counts = []
    texts = []
    for number, raw in enumerate(block, start=first):
        line = raw.partition(b"#")[0]
        if _LINE.fullmatch(line):
            numbers.append(number)
            counts.append(line.count(b":"))
            texts.append(line)
        elif line.strip():
            raise DataError(f"{path}: line {number}: {_describe_syntax_error(line)}")
    # As checked, these are numbers between white space and colons: label, index, value, index ...
    flat = np.fromstring(b" ".join(texts).replace(b":", b" "), np.float64, sep=" ")
    entries = np.array(counts, np.int64)
    before = np.cumsum(entries) - entries  # the number of entries in all earlier lines
    label_at = 2 * before + np.arange(len(entries))  # two numbers per entry, and one per label
    labels = flat[label_at]
    pairs = np.delete(flat, label_at).reshape(-1, 2)
    indices = pairs[:, 0]
    values = pairs[:, 1]

    if len(wrong := np.flatnonzero(np.abs(labels) > _FLOAT32_MAX)):
        label = _shorten_for_message(texts[wrong[0]].split()[0])
        raise DataError(f"{path}: line {numbers[wrong[0]]}: label {label} is too large for float32")
    follows = np.ones(len(indices), bool)  # False for the first entry of each line
    follows[before[entries > 0]] = False
    end = first_index + (n_features or MAX_FEATURES)
    if n_features:
        allowed = f"data.n_features = {n_features} (counted from {first_index})"
    else:
        allowed = f"the supported range: the limit is {MAX_FEATURES:,} features"
    for bad, reason in (
        (follows & (np.diff(indices, prepend=0) <= 0), " is out of order: indices must ascend"),
        (indices < first_index, _COUNTS_FROM_0),
        (indices >= end, f" is beyond {allowed}"),
        (np.abs(values) > _FLOAT32_MAX, " has a value that is too large for float32"),
    ):
        if bad.any():
            entry = int(np.argmax(bad))
            row = int(np.searchsorted(before, entry, side="right")) - 1
            pair = texts[row].split()[1 + entry - before[row]]  # word 0 is the label
            index = _shorten_for_message(pair.partition(b":")[0])
            raise DataError(f"{path}: line {numbers[row]}: index {index}{reason}")
    columns = (indices - first_index).astype(np.int32)
    return np.array(numbers, np.int64), labels, entries, columns, values.astype(np.float32)


def _describe_syntax_error(line: bytes) -> str:
    """Describe the syntax error in a malformed LIBSVM line."""
    label, *pairs = line.split()
    form = "an example is 'label index:value index:value ...' with numbers"
    if not re.fullmatch(_NUMBER, label):
        return f"{_shorten_for_message(label)!r} is not a label; {form}"
    wrong = next((pair for pair in pairs if not _PAIR.fullmatch(pair)), line)
    return f"{_shorten_for_message(wrong)!r} is not index:value; {form}"


def _shorten_for_message(word: bytes) -> str:
    return word[:60].decode(errors="replace")
