"""Opens each file once, and reads what it says about its arrays: types, axes, units and times."""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.arrays.auxiliary_coordinates import read_grid_lines, read_ids
from hpctrain.data.arrays.axes import TIME, TRAJECTORY, Axis, find_role
from hpctrain.data.arrays.formats import ArrayFile, explain_read_errors, open_array_file
from hpctrain.data.arrays.stored_array import StoredArray
from hpctrain.data.arrays.time_axis import Times
from hpctrain.data.file_io import DataSearchPath
from hpctrain.data.file_patterns import base_folder, list_matches
from hpctrain.errors import DataError

TIME_NAMES = ("time", "Time", "TIME", "valid_time", "XTIME")
"""Common names of the time coordinate. ERA5 uses "valid_time", and WRF uses "XTIME"."""
_DESCRIPTIONS = ("units", "standard_name", "long_name", "axis", "positive")
_MAX_COORDINATE = 1 << 20
"""A longer axis of a grid is taken by position, because each run stores its coordinates."""


@dataclass
class Header:
    """What one file says about one array."""

    file: str
    """The file's name, relative to the pattern's base folder."""
    path: Path
    name: str
    """FILE:NAME, for messages."""
    axes: tuple[Axis, ...]
    dtype: np.dtype
    chunks: tuple[int, ...] | None
    attributes: dict[str, str]
    fill_values: list[Any]
    has_default_fill: bool
    has_valid_range: bool
    range_is_unpacked: bool = False
    reaches_default_fill: bool = False
    """True if that number may be a packed value. Only a pattern's first file is examined."""
    times: Times | None = None
    """The coordinate of the time axis, or the file's one time if the array has no such axis."""
    first_axis_times: Times | None = None
    """The coordinate of the first axis, whatever it means, or else as many times beside it."""

    @property
    def roles(self) -> list[str]:
        """The role of each axis."""
        return [axis.role for axis in self.axes]


def read_headers(
    root: str, keys: Mapping[str, str], *, decode: bool, needs_time: bool
) -> dict[str, list[Header]]:
    """Return the headers of each FILE:NAME in `keys`, which gives its key of [data] for messages.

    Files come in natural order, and those without rows are left out.

    Raises:
        DataError: A file or array is missing, or holds no numbers.
        BackendError: A library is not installed.
    """
    names_by_pattern = defaultdict(list)
    for name in keys:
        names_by_pattern[name.partition(":")[0]].append(name)
    headers: dict[str, list[Header]] = {name: [] for name in keys}
    for pattern, names in names_by_pattern.items():
        key = keys[names[0]]
        path = DataSearchPath.resolve(root).find_file(
            f"the array of data.{key}", [pattern], key=key
        )
        folder = base_folder(path)
        reader = _HeaderReader(decode=decode, needs_time=needs_time)
        for match in list_matches(path):
            file = open_array_file(folder / match)
            with closing(file), explain_read_errors(str(file.path)):
                for name in names:
                    member = name.partition(":")[2]
                    _check_array(file, member, keys[name])
                    if file.get_array(member).shape[0]:
                        headers[name].append(reader.read(file, match, member))
    for name, found in headers.items():
        if not found:
            raise DataError(f"{name} is empty; it must hold a row for each sample")
    return headers


class _HeaderReader:
    """Reads the files of one pattern, and decodes only once what they have in common."""

    def __init__(self, *, decode: bool, needs_time: bool) -> None:
        self._decode = decode
        self._needs_time = needs_time
        self._first_headers: dict[str, Header] = {}
        self._roles: dict[str, str] = {}
        self._axes: dict[object, Axis] = {}
        self._range_is_unpacked: dict[object, bool] = {}

    def read(self, file: ArrayFile, match: str, member: str) -> Header:
        array = file.get_array(member, decode=self._decode)
        first = self._first_headers.get(member)
        group = posixpath.dirname(member)
        places = [
            posixpath.join(group, name) if name else "" for name in file.list_dimensions(member)
        ]
        places = places or [""] * len(array.shape)
        axes = []
        for index, (place, length) in enumerate(zip(places, array.shape, strict=True)):
            # The coordinate of an axis of samples differs in every file, and nothing needs it.
            is_skipped = False
            if first and index == 0 and not first.axes[0].is_space:
                is_skipped = self._roles.get(place) == first.roles[0]
            axes.append(self._read_axis(file, place, length, reads_values=not is_skipped))
            if axes[-1].is_space and not axes[-1].values and "coordinates" in array.attributes:
                axes[-1] = self._derive_coordinate(file, member, axes[-1])
        if array.get_attribute("sample_varying"):  # as The Well declares its trajectories
            axes[0] = Axis(array.shape[0], TRAJECTORY, TRAJECTORY)
        header = Header(
            file=match,
            path=file.path,
            name=array.name,
            axes=tuple(axes),
            dtype=array.dtype,
            chunks=array.chunks,
            attributes=read_descriptions(array, ("units",) if first else _DESCRIPTIONS),
            fill_values=array.fill_values,
            has_default_fill=array.default_fill_value is not None,
            has_valid_range=array.valid_range is not None,
        )
        if array.is_packed and array.valid_range:
            key = (member, array.valid_range)
            if key not in self._range_is_unpacked:
                self._range_is_unpacked[key] = array.has_range_in_unpacked_units()
            header.range_is_unpacked = self._range_is_unpacked[key]
        if array.is_packed and header.has_default_fill and not first:
            header.reaches_default_fill = array.reaches_default_fill()
        if self._needs_time and member:  # a file that is a single array has no coordinates
            _add_times(header, file, places, group)
        self._first_headers.setdefault(member, header)
        return header

    def _derive_coordinate(self, file: ArrayFile, member: str, axis: Axis) -> Axis:
        key: object = (member, axis)
        if axis.length > _MAX_COORDINATE:
            return axis
        if not axis.is_horizontal:
            found = read_ids(file, member, axis.name)
            key = (axis, found[1].tobytes() if found else None)
        elif key not in self._axes:
            # These coordinates are as large as a field, so only a pattern's first file is read.
            found = read_grid_lines(file, member, axis.name, axis.role)
        if key not in self._axes:
            if found:
                axis = replace(axis, derived_from=found[0], values=tuple(found[1].tolist()))
            self._axes[key] = axis
        return self._axes[key]

    def _read_axis(self, file: ArrayFile, place: str, length: int, *, reads_values: bool) -> Axis:
        name = posixpath.basename(place)
        if place not in self._roles:
            is_array = place and file.has_array(place)
            attributes = read_descriptions(file.get_array(place)) if is_array else {}
            self._roles[place] = find_role(name, attributes)
        role = self._roles[place]
        stored = None
        if place and reads_values and role != TIME and 0 < length <= _MAX_COORDINATE:
            stored = file.read_coordinate(place, (length,))
        key = (place, length, None if stored is None else stored.tobytes())
        if key not in self._axes:
            axis = Axis(length, name, role)
            if stored is not None and (stored.dtype.kind == "U" or np.isfinite(stored).all()):
                array = file.get_array(place)
                dtype = stored.dtype if stored.dtype.kind == "U" else array.dtype
                values = tuple(stored.tolist())
                axis = Axis(length, name, role, values, read_descriptions(array), dtype.str)
            self._axes[key] = axis
        return self._axes[key]


def read_descriptions(array: StoredArray, keys: tuple[str, ...] = _DESCRIPTIONS) -> dict[str, str]:
    """Return the attributes that say what an array means, such as its units."""
    texts = {key: array.get_attribute(key, "") for key in keys}
    return {key: text.strip() for key, text in texts.items() if isinstance(text, str) and text}


def _add_times(header: Header, file: ArrayFile, places: list[str], group: str) -> None:
    """Read the times of an array whose axes have their coordinates at `places` in the file."""
    beside = [posixpath.join(group, name) for name in TIME_NAMES]

    def read_first(candidates: list[str], shape: tuple[int, ...]) -> Times | None:
        for place in filter(None, candidates):
            values = file.read_coordinate(place, shape)
            if values is not None and values.dtype.kind != "U":
                texts = read_descriptions(file.get_array(place), ("units", "calendar"))
                return Times(values.astype(float).ravel(), **texts)
        return None

    first = header.axes[0]
    header.first_axis_times = read_first([places[0], *beside], (first.length,))
    if first.role == TIME:
        header.times = header.first_axis_times
    elif TIME in header.roles:
        index = header.roles.index(TIME)
        header.times = read_first([places[index], *beside], (header.axes[index].length,))
    elif places[0]:
        present = [place for place in beside if file.has_array(place)]
        # An axis such as "step" or "record" is time if the times are declared along it.
        along = [place for place in present if _name_axes(file, place) == [first.name]]
        header.times = read_first(along, (first.length,))
        if not header.times:
            # A forecast's "valid_time" takes precedence over "time", which is then its start.
            header.times = read_first(present[::-1], ()) or read_first(present[::-1], (1,))
        else:
            header.axes = (Axis(first.length, posixpath.basename(along[0]), TIME), *header.axes[1:])
    if header.times:
        header.times = header.times.decode_digits()


def _name_axes(file: ArrayFile, place: str) -> list[str]:
    return [posixpath.basename(dimension) for dimension in file.list_dimensions(place)]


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
