"""Reads the rows of an array that is spread over many files, keeping only a few files open."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

import numpy as np

from hpctrain.data.arrays.formats import ArrayFile, open_array_file
from hpctrain.data.arrays.stored_array import StoredArray, float_dtype
from hpctrain.data.arrays.variable import Variable, find_stored_rows
from hpctrain.data.file_io import DataSearchPath
from hpctrain.errors import DataError

MAX_OPEN_FILES = 48


class OpenFiles:
    """A cache of the open files of the arrays `names`. Not thread-safe.

    `MAX_OPEN_FILES` is divided equally among the arrays' file patterns.
    """

    def __init__(self, root: str, names: Iterable[str], *, decode: bool) -> None:
        self.search_path = DataSearchPath.resolve(root)
        self.decode = decode
        # The open files by pattern, which is the FILE of FILE:NAME, and then by file name.
        self._files: dict[str, dict[str, ArrayFile]] = {n.partition(":")[0]: {} for n in names}
        self.share = max(1, MAX_OPEN_FILES // len(self._files))

    def open(self, pattern: str, folder: Path, match: str) -> ArrayFile:
        """Return one of a pattern's files, which is valid until the next call."""
        files = self._files[pattern]
        if match not in files:
            if len(files) == self.share:
                # Close the most recently opened file. Each batch reads the files in order, so the
                # next batch needs the oldest ones first.
                _, newest = files.popitem()
                newest.close()
            files[match] = open_array_file(folder / match)
        return files[match]

    def close(self) -> None:
        """Close all files."""
        for files in self._files.values():
            for file in files.values():
                file.close()
            files.clear()


class JoinedArray:
    """The array FILE:NAME, joined over the files of its pattern and put in order."""

    def __init__(self, name: str, variable: Variable, files: OpenFiles) -> None:
        self.name = name
        self.variable = variable
        self._files = files
        self._pattern, _, self._member = name.partition(":")
        self._folder = files.search_path.find_base_folder(self._pattern, variable.files[0])
        self._starts = np.cumsum([0, *variable.rows])
        self._segments = np.array(variable.segments).T
        self._dtype = np.dtype(variable.dtype)
        if variable.declares_gaps:
            self._dtype = float_dtype(self._dtype)
        # Open the first file now, so that a node whose data differ fails before training starts.
        self._open(0)

    def read(self, rows: np.ndarray) -> np.ndarray:
        """Return the values of ascending, distinct rows, with NaN for missing values."""
        if not self.variable.segments:
            return self._read_stored(rows)
        stored_rows = find_stored_rows(self._segments, rows)
        ascending, inverse = np.unique(stored_rows, return_inverse=True)
        return self._read_stored(ascending).take(inverse, axis=0)

    def _read_stored(self, rows: np.ndarray) -> np.ndarray:
        if len(self.variable.files) == 1:
            return self._read_file(0, rows).astype(self._dtype, copy=False)
        values = np.empty((len(rows), *self.variable.shape), self._dtype)
        file_of_row = np.searchsorted(self._starts, rows, side="right") - 1
        # The rows ascend, so those of each file are consecutive, and are read in one call.
        indices, firsts = np.unique(file_of_row, return_index=True)
        for index, start, stop in zip(indices, firsts, [*firsts[1:], len(rows)], strict=True):
            values[start:stop] = self._read_file(index, rows[start:stop] - self._starts[index])
        return values

    def _read_file(self, index: int, rows: np.ndarray) -> np.ndarray:
        variable = self.variable
        layout = variable.layouts[variable.layout_of_file[index]]
        values = self._open(index).read(
            np.zeros(1, int) if variable.repeats_row else rows,
            layout.row_axis,
            default_fill=variable.default_fill,
            applies_range=variable.applies_range,
            range_is_unpacked=variable.range_is_unpacked,
        )
        values = layout.apply(values)
        return values.repeat(len(rows), axis=0) if variable.repeats_row else values

    def _open(self, index: int) -> StoredArray:
        variable = self.variable
        file = self._files.open(self._pattern, self._folder, variable.files[index])
        array = file.get_array(self._member, decode=self._files.decode)
        layout = variable.layouts[variable.layout_of_file[index]]
        n_rows = 1 if variable.repeats_row else variable.rows[index]
        expected = layout.find_stored_shape(n_rows, variable.shape)
        if array.shape != expected:
            raise DataError(
                f"{array.name} has the shape {array.shape} on {os.uname().nodename}, but rank 0 "
                f"found {expected} at the start. All nodes need the same files, and these must "
                "not change during a run"
            )
        return array
