"""Lists and checks each array's files on one rank, so that other ranks can open them on demand."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import accumulate

import numpy as np

from hpctrain.data.arrays.formats import ArrayFile, explain_read_errors, open_array_file
from hpctrain.data.arrays.time_axis import TimeSpan, find_interruptions, read_time_span
from hpctrain.data.file_io import DataSearchPath
from hpctrain.data.file_patterns import base_folder, list_matches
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
    """The number of rows in each file."""
    shape: tuple[int, ...] = ()
    """The shape of one row."""
    dtype: str = "bool"
    """A dtype that holds the unpacked values of all files, promoted as each file is added."""
    declares_gaps: bool = False
    integer_fill_value: int | None = None
    rows_per_chunk: int = 1
    interruptions: list[int] = field(default_factory=list)
    """The first rows of the files at which the time coordinate does not continue."""

    @property
    def row_bytes(self) -> int:
        """The size of one unpacked row."""
        return math.prod(self.shape) * np.dtype(self.dtype).itemsize


def as_list(names: Names) -> list[str]:
    """Return the arrays that a key names."""
    return [names] if isinstance(names, str) else names


def inspect_variables(
    root: str, names: Mapping[str, Names], *, decode: bool, needs_time: bool
) -> dict[str, list[Variable]]:
    """Describe the arrays that each key of [data] names. Each file is opened once. Local.

    Raises:
        DataError: A file or array is missing, holds no numbers, or does not fit the others.
        BackendError: A library is not installed.
    """
    keys: dict[str, str] = {}  # the first key of [data] that names each array
    for key, given in names.items():
        for name in as_list(given):
            keys.setdefault(name, key)
    names_by_pattern = defaultdict(list)
    for name in keys:
        names_by_pattern[name.partition(":")[0]].append(name)
    variables = {name: Variable() for name in keys}
    spans: dict[str, list[TimeSpan | None]] = defaultdict(list)
    axis_orders: dict[str, dict[tuple[str, ...], str]] = defaultdict(dict)
    for pattern, in_pattern in names_by_pattern.items():
        key = keys[in_pattern[0]]
        search_path = DataSearchPath.resolve(root)
        path = search_path.find_file(f"the array of data.{key}", [pattern], key=key)
        folder = base_folder(path)
        for match in list_matches(path):
            file = open_array_file(folder / match)
            with closing(file), explain_read_errors(str(file.path)):
                for name in in_pattern:
                    member = name.partition(":")[2]
                    _check_array(file, member, keys[name])
                    if not file.get_array(member).shape[0]:
                        continue
                    _add_file(variables[name], match, file, member, decode=decode)
                    side = keys[name].removeprefix("test_")  # "inputs" or "targets"
                    _check_axis_order(file, member, axis_orders[side])
                    if needs_time:
                        spans[name].append(read_time_span(file, member))
    for name, variable in variables.items():
        if not variable.files:
            raise DataError(f"{name} is empty; it must hold a row for each sample")
        starts = list(accumulate(variable.rows, initial=0))
        variable.interruptions = [starts[index] for index in find_interruptions(spans[name])]
    return {key: [variables[name] for name in as_list(names[key])] for key in names}


def _check_array(file: ArrayFile, member: str, key: str) -> None:
    if not file.has_array(member):
        pattern = file.path.name.replace(":", "?")  # the first colon ends a file's name
        raise DataError(
            f'{file.path}: no array "{member}"; write data.{key} = "{pattern}:NAME" with '
            f"one of {', '.join(file.list_names()[:20])}"
        )
    file.check_complete(member)
    array = file.get_array(member)
    dtype = array.stored_dtype
    if dtype.kind not in "biufc":  # bool, int, unsigned, float, complex
        raise DataError(f"{array.name} is an array of {dtype}; it must hold numbers")
    if not array.shape:
        raise DataError(f"{array.name} is a single number; it must hold a row for each sample")
    if dtype.char in "gG":  # longdouble
        raise DataError(
            f"{array.name} is an array of {dtype}, which torch does not know; save it as "
            'float64: array.astype("float64")'
        )


def _check_axis_order(file: ArrayFile, member: str, seen: dict[tuple[str, ...], str]) -> None:
    """Raise DataError if an earlier array has the same named axes in another order.

    `seen` maps the axis names of earlier arrays to an array's name. This array is added to it.
    """
    array = file.get_array(member)
    if len(set(array.shape)) == len(array.shape):
        return  # all axes differ in length, so another order would show in the shape
    axes = tuple(file.list_dimensions(member))
    for other_axes, other in seen.items():
        if axes != other_axes and sorted(axes) == sorted(other_axes):
            raise DataError(
                f"{array.name} has the axes {axes}, but {other} has {other_axes}. Transpose one "
                "of them"
            )
    seen.setdefault(axes, array.name)


def _add_file(
    variable: Variable, match: str, file: ArrayFile, member: str, *, decode: bool
) -> None:
    array = file.get_array(member, decode=decode)
    if variable.files and array.shape[1:] != variable.shape:
        raise DataError(
            f"{array.name} has rows of shape {array.shape[1:]}, but {variable.files[0]} has "
            f"{variable.shape}. Files are joined along their first axis, so the others must agree"
        )
    variable.files.append(match)
    variable.rows.append(array.shape[0])
    variable.shape = array.shape[1:]
    dtype = array.dtype
    variable.dtype = np.promote_types(variable.dtype, dtype).name
    rows_per_chunk = min(array.rows_per_chunk, array.shape[0])
    variable.rows_per_chunk = max(variable.rows_per_chunk, rows_per_chunk)
    if array.fill_values and dtype.kind in "iu":
        fill_value = int(array.fill_values[0].astype(dtype).astype(np.int64))
        # If the files' fill values differ, one of them may be a real class in another file. Then
        # use `DEFAULT_GAP_LABEL`, which is never a class.
        agrees = len(variable.files) == 1 or fill_value == variable.integer_fill_value
        variable.integer_fill_value = fill_value if agrees else DEFAULT_GAP_LABEL
    elif variable.integer_fill_value is not None:
        variable.integer_fill_value = DEFAULT_GAP_LABEL
    variable.declares_gaps |= bool(array.fill_values)


def check_equal_lengths(names: Sequence[str], variables: Sequence[Variable]) -> None:
    """Raise DataError unless the arrays have equally many rows. Local."""
    n_rows = sum(variables[0].rows)
    for name, variable in zip(names, variables, strict=True):
        if sum(variable.rows) != n_rows:
            raise DataError(
                f"{names[0]} has {n_rows:,} rows and {name} {sum(variable.rows):,}: both must "
                "have one row for each sample"
            )
