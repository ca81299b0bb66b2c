"""Writes predictions as a NetCDF file with names, units, coordinates and valid times."""

from __future__ import annotations

import errno
import math
import posixpath
from collections.abc import Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain import __version__
from hpctrain.analysis.predict.array_inputs import NO_CLASS, ArrayInputs
from hpctrain.analysis.predict.array_outputs import ArrayOutputs
from hpctrain.data.arrays.auxiliary_coordinates import list_auxiliary, read_auxiliary
from hpctrain.data.arrays.axes import Axis, has_same_points
from hpctrain.data.arrays.formats import open_array_file
from hpctrain.data.arrays.headers import read_descriptions
from hpctrain.data.arrays.layout import find_counterpart
from hpctrain.data.arrays.stored_array import import_reader
from hpctrain.errors import UsageError, warn_user

_CHUNK_VALUES = 1 << 12
_CHUNK_CACHE_BYTES = 1 << 20
"""Each variable has a cache of its own, which would otherwise grow to 64 MiB."""


def write_netcdf(path: Path, inputs: ArrayInputs, batches: Iterator[np.ndarray]) -> None:
    """Write the predictions (B, ...) for all rows of the inputs, one batch at a time."""
    netcdf = import_reader("netCDF4", "writing a .nc file")
    _check_one_grid(inputs)
    first = next(batches)
    if first.dtype.kind == "c":
        raise UsageError("NetCDF cannot hold complex predictions; write a .npy file")
    try:
        with netcdf.Dataset(path, "w") as file:
            writer = _Writer(file, inputs, first)
            for values in chain([first], batches):
                writer.append(values)
    except RuntimeError as error:
        if not str(error).startswith("NetCDF"):
            raise
        raise OSError(errno.EIO, f"{error}; is the disk full?") from None


def _check_one_grid(inputs: ArrayInputs) -> None:
    files = inputs.inspection.main.files
    file_of_axis = {axis: header.file for header in files.headers for axis in header.axes}
    for axis, file in file_of_axis.items():
        first = find_counterpart(axis, files.first_axes)
        if first and axis.is_space and not has_same_points(axis, first):
            raise UsageError(
                f"{file} has {axis.describe()}, but {files.headers[0].file} has "
                f"{first.describe()}. A .nc file holds one grid, so predict them separately"
            )


class _Writer:
    def __init__(self, file: Any, inputs: ArrayInputs, example: np.ndarray) -> None:
        self._file = file
        self._inputs = inputs
        self._outputs = ArrayOutputs(inputs, example.shape[1:])
        self._unobserved = self._outputs.find_unobserved()
        self._dtype = example.dtype
        self._fill_value = np.nan if example.dtype.kind == "f" else NO_CLASS
        self._dimensions: dict[str, Axis] = {}
        self._n_written = 0
        file.setncatts({"Conventions": "CF-1.8", "source": f"hpctrain {__version__}"})
        self._row_dimensions, self._member_N, self._position_N = self._define_rows()
        self._variables = [
            self._define(own.name, own.layout.apply_to_axes(own.axes), own.trained.attributes)
            for own in self._outputs.variables
        ]
        if not self._variables:
            warn_user("warning: the run does not know the axes and units of these predictions")
            self._variables = [self._define("prediction", tuple(map(Axis, example.shape[1:])), {})]
        self._copy_auxiliary_coordinates()

    def _define_rows(self) -> tuple[list[str], np.ndarray, np.ndarray]:
        """Return the dimensions of the rows, and each input row's member and position there."""
        inputs = self._inputs
        main = inputs.inspection.main
        index = main.files.row_axis_of_file[0]
        axis = Axis(1, "time") if index is None else main.files.headers[0].axes[index]
        position_N = np.arange(inputs.n_rows)
        rows = inputs.find_rows(position_N)
        member_starts = main.timeline.member_starts if main.timeline else []
        member_N = np.searchsorted(member_starts, rows, side="right")
        times = inputs.find_valid_times()
        if times is None:
            if inputs.config.lead:
                warn_user(f"warning: the times of {main.name} are unknown, so none are written")
            if inputs.config.lead or axis.length != inputs.n_rows:
                axis = Axis(inputs.n_rows, axis.name)
            return [self._add_dimension(axis, "sample")], np.zeros_like(rows), position_N
        values = times.values[rows]
        if len(main.variable.files) > 1 and main.timeline and main.timeline.order is not None:
            values, position_N = np.unique(values, return_inverse=True)
        attributes = {"units": times.units} if times.units else {}
        if times.has_dates:
            attributes |= {"calendar": times.calendar, "standard_name": "time"}
        axis = Axis(len(values), axis.name, "", tuple(values.tolist()), attributes, "f8")
        members = [Axis(len(member_starts) + 1, "member")] if member_starts else []
        return [self._add_dimension(own, "time") for own in (*members, axis)], member_N, position_N

    def _add_dimension(self, axis: Axis, default_name: str) -> str:
        """Write an axis unless the file has it, and return its name there."""
        name = axis.name or default_name
        while known := self._dimensions.get(name):
            if (known.length, known.values) == (axis.length, axis.values):
                return name
            name += "_"  # two variables have different coordinates of one name
        self._dimensions[name] = axis
        self._file.createDimension(name, axis.length)
        if axis.values and not axis.derived_from:
            values = np.array(axis.values, axis.dtype)
            variable = self._file.createVariable(name, values.dtype, (name,))
            variable.setncatts(axis.attributes)
            variable[:] = values
        return name

    def _define(self, name: str, axes: tuple[Axis, ...], attributes: dict[str, str]) -> Any:
        dimensions = [self._add_dimension(axis, f"dim_{n}") for n, axis in enumerate(axes, 1)]
        chunks = [axis.length for axis in axes]
        *members, rows = self._row_dimensions
        main = self._inputs.inspection.main
        before_rows = main.files.first_axes[: main.files.row_axis_of_file[0] or 0]
        place = sum(axis.name in dimensions for axis in before_rows)
        dimensions.insert(place, rows)
        rows_per_chunk = max(1, _CHUNK_VALUES // math.prod(chunks))
        chunks.insert(place, min(rows_per_chunk, self._dimensions[rows].length))
        variable = self._file.createVariable(
            f"predicted_{name}" if name in self._dimensions else name,
            self._dtype,
            members + dimensions,
            chunksizes=[1] * len(members) + chunks,
            fill_value=self._fill_value,
            chunk_cache=_CHUNK_CACHE_BYTES,
        )
        variable.setncatts(attributes)
        return variable

    def _copy_auxiliary_coordinates(self) -> None:
        """Copy the input's coordinates that are not axes, such as a curved grid's latitudes."""
        main = self._inputs.inspection.main
        member = main.name.partition(":")[2]
        grid = {
            axis.name
            for axis in main.files.first_axes
            if (own := self._dimensions.get(axis.name))
            if (own.length, own.values) == (axis.length, axis.values)
        }
        with closing(open_array_file(main.files.headers[0].path)) as source:
            for place, axes in list_auxiliary(source, member):
                name = posixpath.basename(place)
                if grid.isdisjoint(axes) or name in self._file.variables:
                    continue
                values, dimensions = read_auxiliary(source, place, axes)
                if values is None or not grid.issuperset(dimensions):
                    continue
                copy = self._file.createVariable(name, values.dtype, dimensions)
                copy.setncatts(read_descriptions(source.get_array(place)))
                copy[:] = values.reshape(copy.shape)
                for variable in self._variables:
                    if set(dimensions) <= set(variable.dimensions):
                        listed = getattr(variable, "coordinates", "").split()
                        variable.coordinates = " ".join([*listed, name])

    def append(self, values: np.ndarray) -> None:
        """Write the predictions (B, ...) of the next rows."""
        rows = slice(self._n_written, self._n_written + len(values))
        self._n_written = rows.stop
        member_B = self._member_N[rows]
        position_B = self._position_N[rows]
        # Rows that follow each other in the file are written in one call.
        cuts = 1 + np.flatnonzero((np.diff(position_B) != 1) | (np.diff(member_B) != 0))
        for variable, part in zip(self._variables, self._split(values), strict=True):
            place = variable.dimensions[-part.ndim :].index(self._row_dimensions[-1])
            for start, block in zip([0, *cuts], np.split(part, cuts), strict=True):
                member = [member_B[start]] if variable.ndim > part.ndim else []
                positions = slice(position_B[start], position_B[start] + len(block))
                index = (*member, *[slice(None)] * place, positions)
                variable[index] = np.moveaxis(block, 0, place)

    def _split(self, values: np.ndarray) -> list[np.ndarray]:
        """Return each variable's values in the input's layout, with gaps where none was learned."""
        variables = self._outputs.variables
        if not variables:
            return [values]
        parts = self._outputs.split(values)
        for index, is_unobserved in enumerate(self._unobserved):
            parts[index] = np.where(is_unobserved, self._fill_value, parts[index])
        return [own.layout.apply(part) for own, part in zip(variables, parts, strict=True)]
