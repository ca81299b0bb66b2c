"""Decides which axis of each file counts the samples, and which inputs have no such axis."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hpctrain.data.arrays.axes import LATITUDE, LEVEL, LONGITUDE, TIME, TRAJECTORY, Axis
from hpctrain.data.arrays.headers import TIME_NAMES, Header
from hpctrain.data.arrays.variable import row_axes
from hpctrain.errors import DataError


@dataclass(frozen=True)
class RowAxis:
    """The axis of samples, as the main input defines it for all other arrays."""

    role: str
    grid: tuple[Axis, ...]
    """The other axes of the main input."""
    is_forecast: bool

    @classmethod
    def of(cls, header: Header, *, is_forecast: bool) -> RowAxis:
        """Take the time axis for a forecast, and the first axis otherwise.

        Raises:
            DataError: A forecast would run along trajectories.
        """
        first = header.axes[0]
        index: int | None = 0
        if is_forecast and TIME in header.roles:
            time = header.roles.index(TIME)
            # Any other axis before time may count trajectories, which must not become channels.
            if all(axis.is_space or axis.length == 1 for axis in header.axes[:time]):
                index = time
            elif first.is_space or header.axes[time].name in TIME_NAMES:
                raise make_lead_error(header)
        elif is_forecast and first.is_space:
            index = None
        role = TIME if index is None else header.roles[index]
        if is_forecast and role == TRAJECTORY:
            raise make_lead_error(header)
        return cls(role, row_axes(header, index), is_forecast)

    def find(self, header: Header, *, may_be_static: bool) -> int | None:
        """Return the index of the axis of samples, or None if the whole array is one row."""
        roles = header.roles
        if self.role and self.role in roles:
            return roles.index(self.role)
        is_on_grid = bool(roles[0]) and roles[0] in (axis.role for axis in self.grid)
        if is_on_grid and (may_be_static or self.role == TIME):
            return None
        return None if self.is_forecast and header.axes[0].is_space else 0

    def prefers_first_axis(self, headers: list[Header], main: list[Header]) -> bool:
        """Return True if the first axis has the main input's rows, and only a role misleads."""
        if any(self.find(header, may_be_static=True) == 0 for header in headers):
            return False
        name, n_rows = self._measure_rows(main)
        if sum(header.axes[0].length for header in headers) != n_rows:
            return False
        first = headers[0].axes[0]
        lengths = [axis.length for axis in main[0].axes if axis.role == first.role]
        if self.role not in headers[0].roles:
            # Two files may use a name such as "y" for unrelated axes.
            return bool(lengths) and first.length not in (1, *lengths)
        # A later axis may only share the role of the samples, as a lead time does.
        is_on_grid = first.is_space or bool(lengths)
        return not is_on_grid and self._measure_rows(headers) != (name, n_rows)

    def _measure_rows(self, headers: list[Header]) -> tuple[str, int]:
        """Return the name of the axis that `find` chooses, and its length over all files."""
        axes = []
        for header in headers:
            index = self.find(header, may_be_static=False)
            axes.append(Axis(1) if index is None else header.axes[index])
        return axes[0].name, sum(axis.length for axis in axes)

    def describe_doubt(self, header: Header) -> str:
        """Return a warning if the main input's samples are probably not meant as such."""
        has_time = TIME in header.roles
        cuts_fields = self.role in (LATITUDE, LONGITUDE, LEVEL)
        ignores_time = has_time and (self.is_forecast or header.axes[0].is_horizontal)
        if self.role == TIME or not (cuts_fields or ignores_time):
            return ""
        return (
            f"{header.name} has the axes {_list_axes(header)}, so its samples are counted along "
            f"{header.axes[0].name}, and not along time. If that is not intended, save it with "
            "time as its first axis"
        )


def find_main_input(inputs: Sequence[list[Header]]) -> int:
    """Return the index of an input that is certainly not static. It defines the samples."""

    def rank(index: int) -> tuple[int, ...]:
        files = inputs[index]
        axes = files[0].axes
        has_times = any(axis.role == TIME and axis.length * len(files) > 1 for axis in axes)
        return (1,) if has_times else (0, len(files) > 1, len(axes), axes[0].length > 1)

    return max(range(len(inputs)), key=rank)


def make_lead_error(header: Header) -> DataError:
    """Return the error for a forecast along an axis that is not time."""
    remedy = (
        "Make time the first axis, with one file for each trajectory or ensemble member, or see "
        'the recipe for trajectories in the guide "Scientific data"'
    )
    if header.axes[0].is_space and TIME not in header.roles:
        remedy = "Give each file a time axis or a scalar time coordinate"
    return DataError(
        f"{header.name} has the axes {_list_axes(header)}, so data.lead would count along "
        f"{header.axes[0].name} instead of time. {remedy}"
    )


def _list_axes(header: Header) -> str:
    return f"({', '.join(axis.name or '?' for axis in header.axes)})"
