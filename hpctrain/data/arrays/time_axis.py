"""Tells where the time coordinate continues from one file to the next, for `data.lead`."""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

import numpy as np

from hpctrain.data.arrays.formats import ArrayFile
from hpctrain.data.arrays.stored_array import import_reader
from hpctrain.errors import DataError

_STEP_TOLERANCE = 0.2
"""The fraction by which time steps may differ, as months of 28 and 31 days do."""
_TIME_NAMES = ("time", "Time", "TIME", "valid_time", "XTIME")
"""Common names of the time coordinate. ERA5 uses "valid_time", and WRF uses "XTIME"."""


class TimeSpan(NamedTuple):
    """The first two and the last two times of a file, or fewer if it has fewer rows."""

    times: np.ndarray
    units: str
    calendar: str


def read_time_span(file: ArrayFile, name: str) -> TimeSpan | None:
    """Read the coordinate of an array's first axis, or else an array of times beside it. Local.

    Raises:
        DataError: Time is another axis than the first.
    """
    dimensions = file.list_dimensions(name)
    axes = [posixpath.basename(dimension) for dimension in dimensions]
    if any(axis in _TIME_NAMES for axis in axes) and axes[0] not in _TIME_NAMES:
        raise DataError(
            f"{file.path}:{name} has the axes {', '.join(axes)}, but data.lead counts along the "
            'first. Transpose it, or see the recipe for trajectories in the guide "Scientific data"'
        )
    if not name:  # the file is a single array
        return None
    n_rows = file.get_array(name).shape[0]
    for candidate in [*dimensions[:1], *_TIME_NAMES]:
        place = posixpath.join(posixpath.dirname(name), candidate)
        if not file.has_array(place):
            continue
        array = file.get_array(place)
        # NetCDF-4 stores a dimension without a coordinate as an array of zeros, and marks that
        # array with this text in its NAME attribute.
        is_placeholder = "not a netCDF variable" in array.get_attribute("NAME", "")
        if array.shape == (n_rows,) and array.dtype.kind in "iuf" and not is_placeholder:
            # The first two and the last two rows, as far as they exist.
            rows = np.unique(np.clip([0, 1, n_rows - 2, n_rows - 1], 0, n_rows - 1))
            units = array.get_attribute("units", "")
            calendar = array.get_attribute("calendar", "standard")
            return TimeSpan(array.read(rows).astype(float), units, calendar)
    return None


def find_interruptions(spans: Sequence[TimeSpan | None]) -> list[int]:
    """Return the indices of the files that do not begin one time step after their predecessor."""
    units = next((span.units for span in spans if span), "")
    times = [_convert(span, units) for span in spans]
    jumps = [after[0] - before[-1] for before, after in zip(times, times[1:], strict=False)]
    forward = [jump for jump in jumps if jump > 0]
    usual_jump = median_low(forward) if forward else np.nan
    interruptions = []
    for index, jump in enumerate(jumps, start=1):
        last_two = times[index - 1][-2:]
        first_two = times[index][:2]
        steps = [*np.diff(last_two), *np.diff(first_two)]
        # If both files have only one row, use the median time difference between files as the step.
        if not steps:
            steps = [usual_jump]
        # An unknown time is NaN, which fails the comparison and so counts as an interruption.
        if not all(abs(jump - step) < _STEP_TOLERANCE * step for step in steps):
            interruptions.append(index)
    return interruptions


def _convert(span: TimeSpan | None, units: str) -> np.ndarray:
    """Return the times in other units, such as "days since 2000-01-01", or NaN if unknown."""
    if span is None:
        return np.array([np.nan])
    if span.units == units:
        return span.times
    cftime = import_reader("cftime", f'a time coordinate in "{span.units}"')
    try:
        dates = cftime.num2date(span.times, span.units, span.calendar)
        return np.asarray(cftime.date2num(dates, units, span.calendar), float)
    except (ValueError, OverflowError):
        return np.array([np.nan])
