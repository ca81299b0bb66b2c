"""Finds arrays whose points would be paired by position although their coordinates differ."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpctrain.data.arrays.axes import (
    LEVEL,
    LONGITUDE,
    TIME,
    TRAJECTORY,
    Axis,
    describe_other_points,
    locate,
)
from hpctrain.data.arrays.common_rows import NEAREST_STEPS, Series
from hpctrain.data.arrays.fields import Field
from hpctrain.data.arrays.layout import pair_axes
from hpctrain.data.arrays.variable import Variable, find_stored_rows, row_axes


class _Grid(NamedTuple):
    """The ordered axes of a row, with the first file that has them."""

    name: str
    axes: tuple[Axis, ...]


def find_grid_mismatch(
    split: Sequence[Series], fields: Sequence[Field], *, is_forecast: bool, is_training: bool
) -> str:
    """Describe the first points that the coordinates do not pair, or return "".

    Grids of different sizes are no mismatch, because the model maps one to the other. Neither are
    tiles, each of which holds the inputs and the targets of another area.

    Args:
        split: The variables of the training set or of the validation set.
        fields: What each of these variables is in the training set.
        is_forecast: True if a sample takes values from consecutive rows.
        is_training: False for the validation set.
    """
    for series, wanted in zip(split, fields, strict=True):
        grids, _ = _list_grids(series)
        source = grids[0].name if is_training else "the training set"
        for grid in grids:
            if text := _compare_files(grid, _Grid(source, wanted.axes)):
                return text
    return find_mismatch_in_samples(split, is_forecast=is_forecast)


def find_mismatch_in_samples(split: Sequence[Series], *, is_forecast: bool) -> str:
    """Describe the first sample whose variables have other points, or return ""."""
    listed = [_list_grids(series) for series in split]
    for sample in _iter_grids_of_samples(split, listed, is_forecast=is_forecast):
        if text := _compare_within_sample(sample):
            return text
    return ""


def _list_grids(series: Series) -> tuple[list[_Grid], list[int]]:
    """Return the distinct grids of a variable, and each file's index among them."""
    variable = series.variable
    grids: list[_Grid] = []
    numbers: dict[object, int] = {}
    grid_of_file = []
    for header, layout_index in zip(series.files.headers, variable.layout_of_file, strict=True):
        layout = variable.layouts[layout_index]
        axes = row_axes(header, layout.row_axis)
        if (layout_index, axes) not in numbers:
            numbers[layout_index, axes] = len(grids)
            grids.append(_Grid(header.name, layout.apply_to_axes(axes)))
        grid_of_file.append(numbers[layout_index, axes])
    return grids, grid_of_file


def _iter_grids_of_samples(
    split: Sequence[Series], listed: list[tuple[list[_Grid], list[int]]], *, is_forecast: bool
) -> Iterator[list[_Grid]]:
    """Yield each combination of grids from which some sample takes its values."""
    variables = [series.variable for series in split]
    rows = np.unique(np.concatenate([_find_file_changes(variable) for variable in variables]))
    earlier_rows = rows
    if is_forecast:
        interruptions = [0, *(row for variable in variables for row in variable.interruptions)]
        earlier_rows = np.where(np.isin(rows, interruptions), rows, rows - 1)
    columns = [
        np.array(grid_of_file)[_find_files(variable, used)]
        for used in (earlier_rows, rows)
        for variable, (_, grid_of_file) in zip(variables, listed, strict=True)
    ]
    for numbers in np.unique(np.stack(columns, axis=1), axis=0):
        yield [grids[number] for (grids, _), number in zip(listed * 2, numbers, strict=True)]


def _find_file_changes(variable: Variable) -> np.ndarray:
    """Return row 0, and the rows that come from another file than their predecessor."""
    if not variable.segments:
        return np.cumsum([0, *filter(None, variable.rows)])[:-1]
    files = _find_files(variable, np.arange(sum(variable.rows)))
    return np.flatnonzero(np.diff(files, prepend=-1))


def _find_files(variable: Variable, rows: np.ndarray) -> np.ndarray:
    if variable.segments:
        rows = find_stored_rows(np.array(variable.segments).T, rows)
    return np.searchsorted(np.cumsum(variable.rows), rows, side="right")


def _compare_within_sample(grids: list[_Grid]) -> str:
    first_seen: dict[tuple[str, int], tuple[str, Axis]] = {}
    for name, axes in grids:
        for axis in filter(_locates_points, axes):
            other_name, other = first_seen.setdefault((axis.role, axis.length), (name, axis))
            if name != other_name and not _are_paired(axis, other):
                return describe_other_points(name, axis, other_name, other)
    return ""


def _compare_files(grid: _Grid, wanted: _Grid) -> str:
    """Describe other channels, or other points in mostly the same area, in one variable."""
    pairs = [
        (axis, other)
        for axis, other in pair_axes(grid.axes, wanted.axes)
        if axis.values and other.values and axis.length == other.length
    ]
    in_same_area = all(_mostly_overlap(*pair) for pair in pairs if _locates_points(pair[0]))
    for axis, other in pairs:
        must_agree = in_same_area if _locates_points(axis) else _names_channels(axis)
        if must_agree and not _are_paired(axis, other):
            return describe_other_points(grid.name, axis, wanted.name, other)
    return ""


def _locates_points(axis: Axis) -> bool:
    return axis.is_space and axis.role != LEVEL and len(axis.values) > 1


def _names_channels(axis: Axis) -> bool:
    has_labels = isinstance(axis.values[0], str) and axis.length > 1
    return axis.role == LEVEL or (has_labels and axis.role not in (TIME, TRAJECTORY))


def _are_paired(axis: Axis, other: Axis) -> bool:
    """Return True if the nearest point of `other` is always the one at the same position."""
    if np.array_equal(locate(axis, other), np.arange(axis.length)):
        return True
    if axis.length == 1 or _has_labels(axis, other):
        return False
    distances = np.subtract(axis.values, other.values, dtype=float)
    if axis.role == LONGITUDE:
        distances = (distances + 180) % 360 - 180
    spacing = np.diff(np.sort(np.array(other.values, float))).min()
    return bool(np.abs(distances).max() < NEAREST_STEPS * spacing)


def _mostly_overlap(axis: Axis, other: Axis) -> bool:
    if _has_labels(axis, other) or not axis.is_horizontal:
        return bool((locate(axis, other) >= 0).mean() > 0.5)
    values = np.array(axis.values, float)
    start = min(other.values)
    offsets = (values - start) % 360 if axis.role == LONGITUDE else values - start
    return bool(((offsets >= 0) & (offsets <= max(other.values) - start)).mean() > 0.5)


def _has_labels(*axes: Axis) -> bool:
    return any(isinstance(axis.values[0], str) for axis in axes)
