"""Splits predictions into their variables, and gives them the layout of the new input."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from hpctrain.analysis.predict.array_inputs import ArrayInputs
from hpctrain.data.arrays.axes import Axis, find_point_order, has_same_points, locate
from hpctrain.data.arrays.fields import Field, decode_mask, name_variables
from hpctrain.data.arrays.layout import Layout, find_axis_order, find_counterpart, pair_axes
from hpctrain.data.arrays.variable import as_list


@dataclass(frozen=True)
class OutputVariable:
    """One target variable of the predictions."""

    name: str
    trained: Field
    axes: tuple[Axis, ...]
    """The axes as the model returns them, with the coordinates of the new input."""
    layout: Layout
    """Leads from there to the order of the new input's first file."""


class ArrayOutputs:
    """The variables in predictions whose samples have `shape`, with the channels as in the files.

    `variables` is empty if the predictions do not have the form of the targets, as with one-hot
    labels, or if the run has stored no description of them.
    """

    def __init__(self, inputs: ArrayInputs, shape: tuple[int, ...]) -> None:
        self._inputs = inputs
        self._targets = inputs.inspection.fields.targets
        self._is_list = isinstance(inputs.config.targets, list)
        self._channels_last = "targets" in inputs.spec.channels_last
        trained_shape = inputs.spec.target_shape
        if self._channels_last:
            trained_shape = (*trained_shape[1:], trained_shape[0])
        is_flattened = len(shape) != len(trained_shape)  # as an MLP returns a field
        if is_flattened and math.prod(shape) == math.prod(trained_shape):
            shape = trained_shape
        self._shape = shape
        self.variables = [
            self._describe(name, trained, own_shape)
            for name, trained, own_shape in zip(
                name_variables(as_list(inputs.config.targets)),
                self._targets,
                self._find_shapes(shape),
                strict=False,
            )
        ]

    def _find_shapes(self, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return each variable's shape in a sample, whose grid may differ from the trained one."""
        shapes = [target.shape for target in self._targets]
        if not shapes or len(shape) != len(self._inputs.spec.target_shape):
            return []
        if not self._is_list:
            return [shape] if len(shape) == len(shapes[0]) else []
        n_grid_axes = len(shape) - 1
        if self._channels_last:
            shapes = [shape[:-1] + own[n_grid_axes:] for own in shapes]
        else:
            shapes = [own[: len(own) - n_grid_axes] + shape[1:] for own in shapes]
        return shapes if sum(map(math.prod, shapes)) == math.prod(shape) else []

    def _describe(self, name: str, trained: Field, shape: tuple[int, ...]) -> OutputVariable:
        inspection = self._inputs.inspection
        if not any(axis.role for axis in trained.axes):
            # Targets without declared axes lie on the inputs' grid if they have its shape.
            grid = inspection.fields.inputs[0].axes[-2:]
            if len(grid) == 2 and trained.shape[-2:] == (grid[0].length, grid[1].length):
                trained = replace(trained, axes=trained.axes[:-2] + grid)
        pairs = [self._follow_input(*pair) for pair in zip(trained.axes, shape, strict=True)]
        axes = tuple(axis for axis, _ in pairs)
        order = find_axis_order(axes, inspection.main.files.first_axes)
        if self._inputs.config.channels_last in ("inputs", "targets"):
            horizontal = [axis for axis in inspection.main.files.first_axes if axis.is_horizontal]
            order = find_axis_order(axes, horizontal)
        if inspection.main.variable.layouts[0].axis_order == ():
            order = sorted(order)  # the input has the axes of training, and so do the targets
        layout = Layout(0, tuple(order), tuple(pairs[index][1] for index in order))
        return OutputVariable(name, trained, axes, layout)

    def _follow_input(self, target: Axis, length: int) -> tuple[Axis, tuple[int, ...]]:
        """Return an axis of the prediction, and the indices that give it the new input's order."""
        inspection = self._inputs.inspection
        is_known = length == target.length
        reverses = False
        inputs = zip(inspection.fields.inputs, inspection.series["inputs"], strict=True)
        for trained, series in sorted(inputs, key=lambda pair: pair[1] is not inspection.main):
            old = find_counterpart(target, trained.axes)
            layout = series.variable.layouts[0]
            pairs = pair_axes(layout.apply_to_axes(series.files.first_axes), trained.axes)
            index = next((n for n, (_, other) in enumerate(pairs) if other is old), None)
            if old is None or index is None:
                continue
            new = pairs[index][0]
            taken = layout.point_orders[index] if layout.point_orders else ()
            is_same = has_same_points(target, old) and not find_point_order(target, old)
            if is_same and new.length == length:
                return new if new.name else replace(old, length=length, values=()), _invert(taken)
            # The targets have their own grid, whose coordinates hold only for the trained region.
            is_known &= has_same_points(new, old)
            reverses |= series is inspection.main and taken == tuple(reversed(range(new.length)))
        axis = target if is_known else Axis(length, target.name, target.role)
        return axis, tuple(reversed(range(length))) if reverses else ()

    def split(self, values: np.ndarray) -> list[np.ndarray]:
        """Return the values (B, ...) of each variable, in the model's order of axes."""
        shapes = [tuple(axis.length for axis in variable.axes) for variable in self.variables]
        return self._split(values.reshape(len(values), *self._shape), shapes)

    def _split(self, values: np.ndarray, shapes: list[tuple[int, ...]]) -> list[np.ndarray]:
        parts = [values]
        if self._is_list:
            axis = -1 if self._channels_last else 1
            points = values[0].size // values.shape[axis]
            ends = np.cumsum([math.prod(shape) // points for shape in shapes])
            parts = np.split(values, ends[:-1], axis)
        return [part.reshape(len(values), *s) for part, s in zip(parts, shapes, strict=True)]

    def to_input_layout(self, values: np.ndarray) -> np.ndarray:
        """Reorder predictions (B, ...) as one array, in which a list's channels keep their axis."""
        if not self.variables:
            return values
        parts = []
        for variable, part in zip(self.variables, self.split(values), strict=True):
            part = variable.layout.apply(part)
            parts.append(self._gather_channels(part, variable) if self._is_list else part)
        joined = np.concatenate(parts, -1 if self._channels_last or not self._is_list else 1)
        return joined if joined.ndim == values.ndim else joined.reshape(values.shape)

    def _gather_channels(self, part: np.ndarray, variable: OutputVariable) -> np.ndarray:
        """Merge those axes of a reordered variable that are not the grid into one of channels."""
        order = variable.layout.axis_order
        n_grid_axes = len(self._shape) - 1
        n_others = len(order) - n_grid_axes
        others = range(n_grid_axes, len(order)) if self._channels_last else range(n_others)
        part = np.moveaxis(part, [1 + order.index(n) for n in others], range(1, 1 + n_others))
        part = part.reshape(len(part), -1, *part.shape[1 + n_others :])
        return np.moveaxis(part, 1, -1) if self._channels_last else part

    def find_unobserved(self) -> list[np.ndarray]:
        """Return for each variable where it never had a target, or [] if it had one everywhere."""
        encoded = self._inputs.inspection.fields.unobserved
        if not encoded or not self.variables:
            return []
        mask = decode_mask(encoded, self._inputs.spec.target_shape)[None]
        mask = np.moveaxis(mask, 1, -1) if self._channels_last else mask
        masks = []
        parts = self._split(mask, [target.shape for target in self._targets])
        for variable, (part,) in zip(self.variables, parts, strict=True):
            indices = map(locate, variable.axes, variable.trained.axes)
            # A point outside the trained region has the index -1, which selects the padding.
            masks.append(np.pad(part, (0, 1))[np.ix_(*indices)] if part.ndim else part)
        return masks


def _invert(order: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(np.argsort(order).tolist())
