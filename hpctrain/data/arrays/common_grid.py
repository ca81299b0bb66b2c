"""Brings the files of all variables onto the grid of the first input, and compares their units."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations

from hpctrain.data.arrays.axes import Axis, describe_other_points, find_point_order, has_same_points
from hpctrain.data.arrays.fields import Field
from hpctrain.data.arrays.headers import Header
from hpctrain.data.arrays.layout import (
    Layout,
    find_axis_order,
    find_counterpart,
    pair_axes,
    plan_layout,
)
from hpctrain.data.arrays.unit_names import are_same_unit
from hpctrain.data.arrays.variable import Variable, row_axes
from hpctrain.errors import DataError


@dataclass
class VariableFiles:
    """The headers of a variable, with each file's axis of samples."""

    headers: list[Header]
    row_axis_of_file: list[int | None]

    @property
    def first_axes(self) -> tuple[Axis, ...]:
        """The stored axes of a row of the first file."""
        return row_axes(self.headers[0], self.row_axis_of_file[0])

    def borrow_grid(self, others: list[Header]) -> VariableFiles:
        """Give maps without coordinates those of the input files that they belong to.

        They are then reordered together with these files.
        """
        if len(others) != len(self.headers) or others is self.headers:
            return self
        headers = []
        for header, other in zip(self.headers, others, strict=True):
            axes = list(header.axes)
            for index in range(1 - len(axes), 0):
                lent = find_counterpart(axes[index], other.axes)
                if not any(header.roles) and len(axes) > 2 and -index < len(other.axes):
                    lent = other.axes[index]
                fits = lent and lent.is_horizontal and lent.length == axes[index].length
                if lent and fits and not axes[index].values:
                    axes[index] = lent
            headers.append(replace(header, axes=tuple(axes)))
        return replace(self, headers=headers)

    def describe(self, axes: Sequence[Axis]) -> Field:
        """Return the description of the variable, with these axes."""
        first = self.headers[0]
        with_units = next((h for h in self.headers if "units" in h.attributes), first)
        return Field(tuple(axes), first.attributes | with_units.attributes, first.dtype.name)


@dataclass
class CommonGrid:
    """Chooses the order of each variable's axes and points, and fits files to that order."""

    channels_last: bool
    levels_are_channels: bool
    warnings: dict[str, str]
    """Receives one message for each subject, however many files and variables it concerns."""
    _earlier: list[tuple[str, Field]] = field(default_factory=list)

    def choose_fields(self, side: list[VariableFiles], *, is_list: bool) -> list[Field]:
        """Describe the training inputs or, in a second call, the training targets."""
        fields: list[Field] = []
        for files in side:
            axes = list(files.first_axes)
            if self._earlier:
                axes = self._follow_earlier(files.headers[0].name, axes, fields)
            if is_list and not self.channels_last:
                axes = self._move_channels_first(axes, side)
            fields.append(files.describe(axes))
            self._compare_namesakes(files.headers[0].name, fields[-1])
            self._earlier.append((files.headers[0].name, fields[-1]))
        return fields

    def _compare_namesakes(self, name: str, own: Field) -> None:
        """Warn if an earlier array has this variable's name, but another unit."""
        units = own.attributes.get("units", "")
        for other_name, other in self._earlier:
            other_units = other.attributes.get("units", "")
            is_namesake = name.rpartition(":")[2] == other_name.rpartition(":")[2]
            if is_namesake and are_same_unit(units, other_units) is False:
                self.warnings["namesakes"] = (
                    f'{name} is in "{units}", but {other_name} is in "{other_units}". They are '
                    "taken for two variables; if they are one, convert the values"
                )

    def _follow_earlier(self, name: str, axes: list[Axis], same_side: list[Field]) -> list[Axis]:
        """Return the axes in the order of the earlier variable that shares most of them."""

        def count_shared(other: Field) -> int:
            return sum(find_counterpart(axis, other.axes) is not None for axis in axes)

        other_name, other = max(self._earlier, key=lambda earlier: count_shared(earlier[1]))
        if same_side:
            template = list(max(same_side, key=count_shared).axes)
        else:
            template = [axis for axis in other.axes if self._binds_targets(axis, other)]
        ordered = []
        for index in find_axis_order(axes, template):
            axis = axes[index]
            if counterpart := find_counterpart(axis, other.axes):
                axis = axis.take(find_point_order(axis, counterpart))
                # It is normal that one variable has fewer levels or channels than another.
                if axis.is_horizontal or axis.length == counterpart.length > 1:
                    self._compare_points(name, axis, other_name, counterpart)
            ordered.append(axis)
        return ordered

    def _binds_targets(self, axis: Axis, inputs: Field) -> bool:
        """Return True if the targets must have this axis in the same order as the inputs.

        A custom model may swap other axes on purpose, and a mistake there shows in the shapes.
        """
        if self.channels_last:
            return axis.is_horizontal
        return axis.is_space or bool(axis.values) or inputs.shape.count(axis.length) > 1

    def _move_channels_first(self, axes: list[Axis], side: list[VariableFiles]) -> list[Axis]:
        """Move the axes that become channels of a list, such as levels, before the grid."""
        grid = min((files.first_axes for files in side), key=len)
        horizontal = tuple(axis for axis in grid if axis.is_horizontal)
        if self.levels_are_channels and len(horizontal) == 2:
            grid = horizontal
        if not all(find_counterpart(axis, axes) for axis in grid):
            return axes
        return sorted(axes, key=lambda axis: find_counterpart(axis, grid) is not None)

    def fit(self, files: VariableFiles, wanted: Field, source: str) -> Variable:
        """Join a variable's files in the order of `wanted`, which messages call `source`.

        Raises:
            DataError: The units or the shapes of the files differ.
        """
        self._compare_units(files.headers, wanted, source)
        variable = Variable()
        layouts: dict[object, Layout] = {}
        for header, row_axis in zip(files.headers, files.row_axis_of_file, strict=True):
            axes = row_axes(header, row_axis)
            if (row_axis, axes) not in layouts:
                layout = layouts[row_axis, axes] = plan_layout(row_axis, axes, wanted.axes)
                for axis, other in pair_axes(layout.apply_to_axes(axes), wanted.axes):
                    self._compare_points(header.name, axis, source, other)
            variable.add_file(header, layouts[row_axis, axes])
            if header.has_default_fill:
                variable.default_fill = "gap"
            variable.applies_range |= header.has_valid_range
            variable.range_is_unpacked |= header.range_is_unpacked
        return variable

    def _compare_points(self, name: str, axis: Axis, other_name: str, other: Axis) -> None:
        subject = "grid" if axis.is_horizontal else f"axis {axis.role}"
        if subject in self.warnings or not axis.values or not other.values:
            return
        if has_same_points(axis, other):
            return
        self.warnings[subject] = (
            f"{describe_other_points(name, axis, other_name, other)}. Their points are matched by "
            "position; if that is not intended, put both on one grid"
        )

    def _compare_units(self, headers: list[Header], wanted: Field, source: str) -> None:
        sources = {wanted.attributes.get("units"): source}
        for header in headers:
            sources.setdefault(header.attributes.get("units"), header.name)
        for first, second in combinations(filter(None, sources), 2):
            is_same = are_same_unit(first, second)
            both = f'{sources[second]} is in "{second}", but {sources[first]} is in "{first}"'
            if is_same is False:
                raise DataError(
                    f'{both}. Convert the values to "{first}", or correct the attribute `units`. '
                    "If they need no conversion, train with data.align = false"
                )
            if is_same is None:
                self.warnings.setdefault(
                    f"units {first}",
                    f"{both}. They are taken for the same unit; if they are not, convert one",
                )
