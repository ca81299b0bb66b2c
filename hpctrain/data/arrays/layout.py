"""Finds how the rows of a file must be transposed and reordered to lie on a common grid."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpctrain.data.arrays.axes import Axis, find_point_order


@dataclass(frozen=True)
class Layout:
    """How a file's array becomes rows of its variable. The default takes it as it is stored."""

    row_axis: int | None = 0
    """The stored axis that counts the rows, or None if the whole array is one row."""
    axis_order: tuple[int, ...] = ()
    """The transposition of a row, if it needs one."""
    point_orders: tuple[tuple[int, ...], ...] = ()
    """The indices to take along each transposed axis. They are empty where the order stays."""

    def apply(self, rows: np.ndarray) -> np.ndarray:
        """Put stored rows (B, ...) in order."""
        if self.axis_order:
            rows = rows.transpose(0, *(1 + axis for axis in self.axis_order))
        for axis, indices in enumerate(self.point_orders, start=1):
            if indices:
                rows = rows.take(indices, axis)
        return rows

    def apply_to_axes(self, axes: Sequence[Axis]) -> tuple[Axis, ...]:
        """Return the axes of a stored row as they are after `apply`."""
        moved = [axes[index] for index in self.axis_order] or axes
        orders = self.point_orders or [()] * len(axes)
        return tuple(axis.take(indices) for axis, indices in zip(moved, orders, strict=True))

    def find_stored_shape(self, n_rows: int, row_shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of the file's array, given the shape of a row after `apply`."""
        shape = list(row_shape)
        for length, index in zip(row_shape, self.axis_order, strict=False):
            shape[index] = length
        if self.row_axis is not None:
            shape.insert(self.row_axis, n_rows)
        return tuple(shape)


def find_axis_order(axes: Sequence[Axis], reference: Sequence[Axis]) -> list[int]:
    """Return the transposition that sorts the axes shared with `reference`. The others stay."""
    roles = [axis.role for axis in axes]
    wanted = [axis.role for axis in reference]
    shared = [role for role in wanted if role and roles.count(role) == wanted.count(role) == 1]
    sources = (roles.index(role) for role in shared)
    return [next(sources) if role in shared else index for index, role in enumerate(roles)]


def find_counterpart(axis: Axis, others: Sequence[Axis]) -> Axis | None:
    """Return the axis among `others` that has the same role, preferably with the same name."""
    candidates = [other for other in others if axis.role and other.role == axis.role]
    return max(candidates, key=lambda other: other.name == axis.name, default=None)


def pair_axes(axes: Sequence[Axis], others: Sequence[Axis]) -> list[tuple[Axis, Axis]]:
    """Pair ordered axes by position, or by role if their numbers differ. A lone one gets itself."""
    if len(axes) == len(others):
        return list(zip(axes, others, strict=True))
    return [(axis, find_counterpart(axis, others) or axis) for axis in axes]


def plan_layout(row_axis: int | None, axes: Sequence[Axis], wanted: Sequence[Axis]) -> Layout:
    """Return the layout that brings a row with these `axes` closest to the `wanted` ones."""
    order = find_axis_order(axes, wanted)
    points = tuple(find_point_order(*pair) for pair in pair_axes([axes[n] for n in order], wanted))
    is_transposed = order != sorted(order)
    return Layout(row_axis, tuple(order) if is_transposed else (), points if any(points) else ())
