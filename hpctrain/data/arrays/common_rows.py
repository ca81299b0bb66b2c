"""Makes row n of every variable belong to the same time."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from hpctrain.data.arrays.axes import TIME
from hpctrain.data.arrays.common_grid import VariableFiles
from hpctrain.data.arrays.headers import Header
from hpctrain.data.arrays.row_axis import make_lead_error
from hpctrain.data.arrays.time_axis import Times, TimeStep
from hpctrain.data.arrays.timeline import Timeline, join_times, keep_stored_order, sort_by_time
from hpctrain.data.arrays.variable import Variable
from hpctrain.errors import BackendError

NEAREST_STEPS = 0.49
"""Times or points that are less than so many steps apart are each other's nearest."""
_ROUNDING_STEPS = 0.01
_DAY_S = 86400


@dataclass
class Series:
    """A variable whose rows are being put in order."""

    name: str
    files: VariableFiles
    variable: Variable
    timeline: Timeline | None = None

    def list_times(self) -> list[Times | None]:
        """Return the times of each file's rows, where the file declares them as times."""
        pairs = zip(self.files.headers, self.files.row_axis_of_file, strict=True)
        return [_find_times(header, row_axis) for header, row_axis in pairs]

    def join_times(self) -> Times:
        """Return the times of all stored rows, in the first file's units and calendar."""
        parts = [times for times in self.list_times() if times]
        values = np.concatenate([times.convert_like(parts[0]) for times in parts])
        return parts[0]._replace(values=values)

    def keep_order(self) -> Timeline:
        """Return the timeline of the rows as they are stored along the first axis."""
        pairs = zip(self.files.headers, self.files.row_axis_of_file, strict=True)
        parts = [h.first_axis_times if axis == 0 else _find_times(h, axis) for h, axis in pairs]
        rows = self.variable.rows
        return keep_stored_order(join_times(parts, rows), self.variable.files, rows)


def _find_times(header: Header, row_axis: int | None) -> Times | None:
    if row_axis is None:
        return None if TIME in header.roles else header.times
    if header.axes[row_axis].role == TIME:
        return header.times
    times = header.first_axis_times
    return times if row_axis == 0 and times and times.has_dates else None


def repeat_static_input(series: Series, main: Series, *, was_static: bool | None) -> None:
    """Let an input without a time axis supply its field for all rows of the main input.

    `was_static` tells what the input was in training, if these are other files.
    """
    variable = series.variable
    lacks_rows = set(series.files.row_axis_of_file) == {None}
    shares_files = series.name.partition(":")[0] == main.name.partition(":")[0]
    n_rows = sum(main.variable.rows)
    if lacks_rows and shares_files and set(main.files.row_axis_of_file) != {None}:
        # Each file may have its own field, such as the terrain of one simulation.
        rows_of = dict(zip(main.variable.files, main.variable.rows, strict=True))
        variable.rows = [rows_of.get(file, 0) for file in variable.files]
        variable.repeats_row = True
    elif variable.rows == [1] and (n_rows > 1 if was_static is None else was_static):
        variable.rows = [n_rows]
        variable.repeats_row = True
    variable.is_static = variable.repeats_row if was_static is None else was_static


def order_forecast(split: list[Series], *, predicts: bool) -> None:
    """Sort each variable by time, and set its interruptions.

    Raises:
        DataError: In training, files overlap in part, or have fields without a time.
    """
    for series in split:
        variable = series.variable
        if variable.repeats_row:
            continue
        parts = series.list_times()
        files = series.files
        for header, row_axis, times in zip(
            files.headers, files.row_axis_of_file, parts, strict=True
        ):
            if row_axis is None and not predicts and (times is None or len(parts) == 1):
                raise make_lead_error(header)
        if twin := next((s for s in split if s.timeline and s.name == series.name), None):
            series.timeline = twin.timeline
        elif all(parts):
            times = series.join_times()
            series.timeline = sort_by_time(
                times, variable.files, variable.rows, allows_overlap=predicts
            )
        else:
            series.timeline = series.keep_order()
    orders = [s.timeline.order for s in split if s.timeline and s.timeline.order is not None]
    for series in split:
        timeline = series.timeline
        if timeline and timeline.order is None and orders:
            # A variable without usable times stays paired with the same stored rows.
            timeline.order = orders[0]
            timeline.times = timeline.times._replace(values=timeline.times.values[orders[0]])
            stretch_N = np.searchsorted(timeline.interruptions, orders[0], side="right")
            timeline.interruptions = (1 + np.flatnonzero(np.diff(stretch_N))).tolist()
        if timeline:
            series.variable.interruptions = timeline.interruptions
        if orders:
            own = timeline.order if timeline else None
            series.variable.reorder(orders[0] if own is None else own)


def follow_main_input(split: list[Series]) -> None:
    """Reorder the variables that have the same times as the first one, which keeps its order."""
    main = split[0]
    for series in split:
        parts = series.list_times()
        if series.variable.repeats_row or not all(parts):
            continue
        times = series.join_times()
        series.timeline = Timeline(times)
        if series is main or not main.timeline:
            continue
        wanted = main.timeline.times
        # The stable sorts pair the nth rows of a time that occurs more than once.
        ranks = np.argsort(np.argsort(wanted.values, kind="stable"))
        order = np.argsort(times.values, kind="stable")[ranks]
        ordered = times._replace(values=times.values[order])
        if _are_equal(wanted, ordered).all() and not _are_equal(wanted, times).all():
            series.variable.reorder(order)
            series.timeline = Timeline(ordered, order)


def describe_other_times(series: Series, main: Series) -> str:
    """Describe the first row whose time is not the main input's, or return ""."""
    pair = _get_times_to_compare(series, main)
    if not pair:
        return ""
    own, wanted = pair
    is_known = np.isfinite(own.convert_like(wanted) - wanted.values)
    return _describe_first_row(series, main, is_known & ~_are_equal(wanted, own))


def describe_unpaired_times(series: Series, main: Series, trained: TimeStep | None) -> str:
    """Describe the first row whose time belongs to another step than the main input's, or "".

    The time step of training stands in if the main input has only one time.
    """
    pair = _get_times_to_compare(series, main)
    if not pair:
        return ""
    own, wanted = pair
    step = _find_shortest_step(wanted) or (trained.length_in(wanted.units) if trained else 0)
    distances = np.abs(own.convert_like(wanted) - wanted.values)
    differs = distances > NEAREST_STEPS * step + 1e-12 * np.abs(wanted.values)
    # The conversion fails if one calendar lacks a date of the other, such as February 30.
    lacks_date = own.calendar != wanted.calendar and np.isnan(distances).all()
    if differs.any() or lacks_date:
        with suppress(BackendError, ValueError, OverflowError, TypeError):  # there are no dates
            differs = (differs | lacks_date) & ~_share_period(wanted, own, step)
    return _describe_first_row(series, main, differs)


def _get_times_to_compare(series: Series, main: Series) -> tuple[Times, Times] | None:
    if not series.timeline or not main.timeline or series.timeline is main.timeline:
        return None
    if not all(series.list_times()) or not all(main.list_times()):
        return None
    return series.timeline.times, main.timeline.times


def _share_period(times: Times, other: Times, step: float) -> np.ndarray:
    """Return for each row whether both times lie in the same year or month, if that is the step.

    The mean of such a period may be stamped with its first, its middle or its last day. With other
    steps, the dates must be the same.
    """
    days = np.ptp(times._replace(values=np.array([0, step])).in_seconds().values) / _DAY_S
    n_parts = 6  # from the year to the second
    if 360 <= days <= 366:
        n_parts = 1
    elif 28 <= days <= 31:
        n_parts = 2
    pairs = zip(times.to_dates(), other.to_dates(), strict=True)
    return np.array([a.timetuple()[:n_parts] == b.timetuple()[:n_parts] for a, b in pairs])


def _describe_first_row(series: Series, main: Series, differs: np.ndarray) -> str:
    if not differs.any():
        return ""
    assert series.timeline
    assert main.timeline
    row = int(differs.argmax())
    own = series.timeline.times.format(row)
    wanted = main.timeline.times.format(row)
    return f"{series.name} has the time {own} where {main.name} has {wanted}"


def _find_shortest_step(times: Times) -> float:
    lengths = np.diff(np.unique(times.values))
    return float(lengths.min()) if len(lengths) else 0


def _are_equal(times: Times, other: Times) -> np.ndarray:
    """Return for each row whether the times agree within a hundredth of the shortest step."""
    tolerance = _ROUNDING_STEPS * _find_shortest_step(times)
    converted = other.convert_like(times)
    is_equal: np.ndarray = np.isclose(converted, times.values, rtol=1e-12, atol=tolerance)
    return is_equal
