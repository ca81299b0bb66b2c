"""Identifies the points of an axis without a coordinate, by the variable's other coordinates."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator

import numpy as np

from hpctrain.data.arrays.axes import LATITUDE, LONGITUDE, TIME, find_role
from hpctrain.data.arrays.formats import ArrayFile


def list_auxiliary(file: ArrayFile, member: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the place and the axes of each array in a variable's attribute `coordinates`."""
    for name in str(file.get_array(member).get_attribute("coordinates", "")).split():
        place = posixpath.join(posixpath.dirname(member), name)
        if file.has_array(place):
            yield place, [posixpath.basename(axis) for axis in file.list_dimensions(place)]


def read_auxiliary(
    file: ArrayFile, place: str, axes: list[str]
) -> tuple[np.ndarray | None, list[str]]:
    """Return a coordinate's values and axes, without an axis of characters or of repetitions."""
    array = file.get_array(place)
    if len(axes) == 3 and find_role(axes[0], {}) == TIME:  # as in WRF's output
        return array.read(np.zeros(1, int))[0], axes[1:]
    if array.stored_dtype == "S1" and len(axes) == 2:
        return file.read_coordinate(place, array.shape[:1]), axes[:1]
    return file.read_coordinate(place, array.shape), axes


def read_ids(file: ArrayFile, member: str, axis: str) -> tuple[str, np.ndarray] | None:
    """Return the name and the values of the ids along an axis, such as the names of stations."""
    for place, axes in list_auxiliary(file, member):
        array = file.get_array(place)
        is_id = array.stored_dtype.kind in "OSTU" or array.get_attribute("cf_role")
        if is_id and axes[:1] == [axis]:
            values, _ = read_auxiliary(file, place, axes)
            if values is not None and len(np.unique(values)) == len(values) == values.size:
                return posixpath.basename(place), values
    return None


def read_grid_lines(
    file: ArrayFile, member: str, axis: str, role: str
) -> tuple[str, np.ndarray] | None:
    """Return the mean latitude of each row, or longitude of each column, of a curved grid."""
    for place, axes in list_auxiliary(file, member):
        name = posixpath.basename(place)
        units = str(file.get_array(place).get_attribute("units", ""))
        meaning = find_role(name.removeprefix("nav_"), {"units": units})
        if axis in axes and (role, meaning) in (("y", LATITUDE), ("x", LONGITUDE)):
            values, axes = read_auxiliary(file, place, axes)
            if values is not None and values.ndim == 2 and np.isfinite(values).all():
                values = values % 360 if meaning == LONGITUDE else values
                return f"the mean {name}", values.mean(1 - axes.index(axis), dtype=float)
    return None
