"""What every rank must know about a variable to read its rows without inspecting its files."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from hpctrain.data.arrays.axes import Axis
from hpctrain.data.arrays.headers import Header
from hpctrain.data.arrays.layout import Layout
from hpctrain.data.arrays.stored_array import DefaultFill
from hpctrain.errors import DataError

Names = str | list[str]
"""The value of a key such as `data.inputs`: FILE:NAME, or a list of these."""
DEFAULT_GAP_LABEL = -100
"""The label for a gap (a missing value) if the files have no common fill value.

The value is torch's default `ignore_index`.
"""


@dataclass
class Variable:
    """An array that is joined from the files of a pattern."""

    files: list[str] = field(default_factory=list)
    """The files that have rows, relative to the pattern's base folder."""
    rows: list[int] = field(default_factory=list)
    """The number of rows that each file supplies."""
    shape: tuple[int, ...] = ()
    """The shape of one row."""
    dtype: str = "bool"
    """A dtype that holds the unpacked values of all files, promoted as each file is added."""
    has_fill_value: bool = False
    default_fill: DefaultFill = "value"
    applies_range: bool = False
    """True if the values outside a file's valid range are gaps."""
    range_is_unpacked: bool = False
    integer_fill_value: int | None = None
    rows_per_chunk: int = 1
    layouts: list[Layout] = field(default_factory=list)
    layout_of_file: list[int] = field(default_factory=list)
    """Each file's index into `layouts`."""
    repeats_row: bool = False
    """True if each file holds a single row, which stands for all of its `rows`."""
    is_static: bool = False
    """True if a sample holds this input only once, whatever `data.history` is."""
    segments: list[tuple[int, int]] = field(default_factory=list)
    """(row, stored row) at the start of each run of consecutive rows, if the rows are reordered."""
    interruptions: list[int] = field(default_factory=list)
    """The rows at which the time coordinate does not continue."""

    @property
    def declares_gaps(self) -> bool:
        """True if values may be missing."""
        return self.has_fill_value or self.applies_range or self.default_fill == "gap"

    @property
    def row_bytes(self) -> int:
        """The size of one unpacked row."""
        return math.prod(self.shape) * np.dtype(self.dtype).itemsize

    def add_file(self, header: Header, layout: Layout) -> None:
        """Append the rows of a file, or raise DataError if they have another shape."""
        lengths = [axis.length for axis in row_axes(header, layout.row_axis)]
        shape = tuple([lengths[index] for index in layout.axis_order] or lengths)
        if self.files and shape != self.shape:
            raise DataError(
                f"{header.name} has rows of shape {shape}, but {self.files[0]} has {self.shape}. "
                "Files are joined along their axis of samples, so the others must agree"
            )
        n_rows = 1
        if layout.row_axis is not None:
            n_rows = header.axes[layout.row_axis].length
            # Without chunks, only the rows of the first axis lie apart from each other.
            chunks = header.chunks or (1, *(axis.length for axis in header.axes[1:]))
            self.rows_per_chunk = max(self.rows_per_chunk, min(chunks[layout.row_axis], n_rows))
        if layout not in self.layouts:
            self.layouts.append(layout)
        self.layout_of_file.append(self.layouts.index(layout))
        self.files.append(header.file)
        self.rows.append(n_rows)
        self.shape = shape
        if header.dtype != self.dtype:
            self.dtype = np.promote_types(self.dtype, header.dtype).name
        self._add_fill_values(header)

    def _add_fill_values(self, header: Header) -> None:
        if header.fill_values and header.dtype.kind in "iu":
            fill_value = int(header.fill_values[0].astype(header.dtype).astype(np.int64))
            # If the files' fill values differ, one of them may be a real class in another file.
            # Then use `DEFAULT_GAP_LABEL`, which is never a class.
            agrees = len(self.files) == 1 or fill_value == self.integer_fill_value
            self.integer_fill_value = fill_value if agrees else DEFAULT_GAP_LABEL
        elif self.integer_fill_value is not None:
            self.integer_fill_value = DEFAULT_GAP_LABEL
        self.has_fill_value |= bool(header.fill_values)

    def reorder(self, stored_rows: np.ndarray) -> None:
        """Let row n be the stored row `stored_rows[n]`, counted over all files."""
        starts = [0, *(1 + np.flatnonzero(np.diff(stored_rows) != 1)).tolist()]
        if len(starts) > 1:
            self.segments = list(zip(starts, stored_rows[starts].tolist(), strict=True))


def find_stored_rows(segments: np.ndarray, rows: np.ndarray) -> np.ndarray:
    """Return the stored row of each row, given the transposed `Variable.segments`."""
    firsts, stored_firsts = segments
    segment = np.searchsorted(firsts, rows, side="right") - 1
    stored_rows: np.ndarray = rows - firsts[segment] + stored_firsts[segment]
    return stored_rows


def row_axes(header: Header, row_axis: int | None) -> tuple[Axis, ...]:
    """Return the stored axes of one row."""
    return tuple(axis for index, axis in enumerate(header.axes) if index != row_axis)


def as_list(names: Names) -> list[str]:
    """Return the arrays that a key names."""
    return [names] if isinstance(names, str) else names


def check_equal_lengths(names: Sequence[str], variables: Sequence[Variable]) -> None:
    """Raise DataError unless the arrays have equally many rows."""
    n_rows = sum(variables[0].rows)
    for name, variable in zip(names, variables, strict=True):
        if sum(variable.rows) != n_rows:
            raise DataError(
                f"{names[0]} has {n_rows:,} rows and {name} {sum(variable.rows):,}: both must "
                "have one row for each sample"
            )
