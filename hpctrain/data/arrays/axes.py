"""Describes an axis of an array, tells what it means, and compares its coordinate with another."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

TIME = "time"
LATITUDE = "latitude"
LONGITUDE = "longitude"
LEVEL = "level"
TRAJECTORY = "trajectory"
_HORIZONTAL = (LATITUDE, LONGITUDE, "x", "y")

_NAMES = {
    TIME: "t|times?|xtime|valid_time|time_counter|date",
    LATITUDE: "lats?|latitudes?",
    LONGITUDE: "lons?|longitudes?",
    "x": "x|nx|ni|rlon|west_east(_stag)?|grid_longitude|projection_x_coordinate",
    "y": "y|ny|nj|rlat|south_north(_stag)?|grid_latitude|projection_y_coordinate",
    LEVEL: "z|p?lev|(pressure_|model_)?levels?|isobaricinhpa|depth|altitude|bottom_top(_stag)?",
    "place": "(station|site|location|n?cell)s?",
    TRAJECTORY: "traj(ectory|ectories)?|(ensemble_)?member(s|_id)?|ens(emble)?|realization",
}
"""The usual names and CF standard names of the axes of each role, in lower case."""
_UNITS = {TIME: r"\w+ since .*", LATITUDE: "degrees?_?n(orth)?", LONGITUDE: "degrees?_?e(ast)?"}
_AXIS_ATTRIBUTE = {"T": TIME, "X": "x", "Y": "y", "Z": LEVEL, "E": TRAJECTORY}
_GENERATED_NAME = r"(phony_)?dim_?\d+"
_ROUNDING = 2 * float(np.finfo(np.float32).eps)


@dataclass(frozen=True, eq=False)
class Axis:
    """An axis with its coordinate. Files with equal axes share one object, which compares fast."""

    length: int
    name: str = ""
    role: str = ""
    """The meaning by which axes are matched, such as `LATITUDE`; see `find_role`."""
    values: tuple[Any, ...] = ()
    """The coordinate's numbers or labels, if there is one."""
    attributes: dict[str, str] = field(default_factory=dict)
    dtype: str = ""
    derived_from: str = ""
    """What `values` are, if the axis has no coordinate of its own."""

    @property
    def is_horizontal(self) -> bool:
        """True for the two axes of a map."""
        return self.role in _HORIZONTAL

    @property
    def is_space(self) -> bool:
        """True for horizontal axes, levels and lists of places."""
        return self.is_horizontal or self.role in (LEVEL, "place")

    def take(self, indices: Sequence[int]) -> Axis:
        """Return the axis in another order. Empty `indices` keep the order."""
        if not indices or not self.values:
            return self
        return replace(self, values=tuple(self.values[index] for index in indices))

    def describe(self) -> str:
        """Return a text such as "lat = 55, 50, ..., 0 (12 points)"."""
        shown = self.values if self.length <= 6 else (*self.values[:2], "...", *self.values[-1:])
        listed = ", ".join(map(format_value, shown))
        return f"{self.derived_from or self.name} = {listed} ({self.length:,} points)"


def format_value(value: float | str) -> str:
    """Format a coordinate's value with the digits of float32."""
    return value if isinstance(value, str) else f"{value:.7g}"


def find_role(name: str, attributes: Mapping[str, str]) -> str:
    """Return what an axis means, by the CF attributes of its coordinate or else by its name.

    An axis of unknown meaning has its name as its role, and one without a real name has "".
    """
    clues = [
        (_UNITS, attributes.get("units", "")),
        (_NAMES, attributes.get("standard_name", "")),
        (_NAMES, name),
    ]
    for patterns, text in clues:
        for role, pattern in patterns.items():
            if re.fullmatch(pattern, text.lower()):
                return role
    if "positive" in attributes:  # "up" or "down"
        return LEVEL
    unknown = "" if re.fullmatch(_GENERATED_NAME, name) else name
    return _AXIS_ATTRIBUTE.get(attributes.get("axis", ""), unknown)


def locate(wanted: Axis, axis: Axis) -> np.ndarray:
    """Return the index in `axis` of each point of `wanted`, or -1 where `axis` lacks the point.

    Numbers are equal within float32 rounding, and longitudes also modulo 360. Axes without a
    coordinate match by position if they are equally long.
    """
    missing = np.full(wanted.length, -1)
    if not wanted.values or not axis.values or wanted.values == axis.values:
        return np.arange(axis.length) if wanted.length == axis.length else missing
    if isinstance(wanted.values[0], str) or isinstance(axis.values[0], str):
        index_of = {label: index for index, label in enumerate(axis.values)}
        return np.array([index_of.get(label, -1) for label in wanted.values])
    order = np.argsort(axis.values, kind="stable")
    ascending = np.array(axis.values, float)[order]
    midpoints = (ascending[1:] + ascending[:-1]) / 2
    is_longitude = LONGITUDE in (wanted.role, axis.role)
    tolerance = _ROUNDING * (360 if is_longitude else np.abs(ascending).max())
    found = missing
    # The unshifted points come last, so that they win on a grid that has both 0 and 360.
    shifts = (-360, 360, 0) if is_longitude else (0,)
    for shift in shifts:
        points = np.array(wanted.values, float) + shift
        nearest = np.searchsorted(midpoints, points)
        found = np.where(np.abs(ascending[nearest] - points) <= tolerance, order[nearest], found)
    return found


def has_same_points(axis: Axis, other: Axis) -> bool:
    """Return True if two axes differ at most in the order of their points."""
    return np.array_equal(np.sort(locate(other, axis)), np.arange(axis.length))


def describe_other_points(name: str, axis: Axis, other_name: str, other: Axis) -> str:
    """Return a sentence that shows how the axes of two arrays differ."""
    own = axis.describe()
    theirs = other.describe()
    if own == theirs:  # they differ among the values that are left out
        index = int(np.argmax(locate(axis, other) != np.arange(axis.length)))
        own += f" with {format_value(axis.values[index])}"
        theirs += f" with {format_value(other.values[index])}"
    return f"{name} has {own}, but {other_name} has {theirs}"


def find_point_order(axis: Axis, reference: Axis) -> tuple[int, ...]:
    """Return the indices that put an axis into the order of `reference`, or () if it stays."""
    if has_same_points(axis, reference):
        indices = locate(reference, axis)
        return () if (np.diff(indices) == 1).all() else tuple(indices.tolist())
    return tuple(reversed(range(axis.length))) if _runs_against(axis, reference) else ()


def _runs_against(axis: Axis, other: Axis) -> bool:
    """Return True if two grids cross the same area in opposite directions.

    Separate areas do not count, because a mirrored hemisphere may be intended.
    """
    first = np.array(axis.values)
    second = np.array(other.values)
    are_numbers = first.dtype.kind in "if" and second.dtype.kind in "if"
    if not axis.is_horizontal or not are_numbers or min(first.size, second.size) < 2:
        return False
    directions = {int(np.sign(np.diff(values)).mean()) for values in (first, second)}
    overlaps = max(first.min(), second.min()) < min(first.max(), second.max())
    return directions == {-1, 1} and bool(overlaps)
