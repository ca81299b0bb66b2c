"""Turns input or target arrays into samples: stacks channels, fills gaps and standardizes.

A gap is a missing value, which a file declares by an attribute such as `_FillValue`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np

from hpctrain.data.arrays.joined_array import JoinedArray, OpenFiles
from hpctrain.data.arrays.stored_array import float_dtype
from hpctrain.data.arrays.variable import Names, Variable, as_list
from hpctrain.errors import DataError

_MAX_CHANNELS = 4096
"""The maximum number of channels. A sample with a longer first axis is treated as one channel with
that many points, as on an unstructured grid.
"""


@dataclass
class Preprocessing:
    """The preprocessing steps for the decoded inputs, or for the decoded targets."""

    channels_last: bool = False
    fill: list[float] = field(default_factory=list)
    """The value that replaces gaps, for each channel. If the list is empty, gaps stay NaN."""
    mean: list[float] = field(default_factory=list)
    std: list[float] = field(default_factory=list)
    gap_label: int | None = None
    """If set, the array holds class labels, and gaps are replaced by this label."""
    keeps_integers: bool = False
    """Round the filled gaps, so that the values stay integers."""
    levels_are_channels: bool = False
    """Make channels of all axes of a list's arrays except the last two."""
    change_over: int = 0
    """If set, the values are the change since so many rows earlier."""


class ChannelArray:
    """The inputs or the targets (N, *shape) of a dataset, with their channels first.

    Raises:
        DataError: The arrays of a list have shapes that cannot be stacked.
    """

    def __init__(
        self, names: Names, variables: list[Variable], files: OpenFiles, steps: Preprocessing
    ) -> None:
        pairs = zip(as_list(names), variables, strict=True)
        self.arrays = [JoinedArray(name, variable, files) for name, variable in pairs]
        self.steps = steps
        self.n_rows = sum(variables[0].rows)
        self.declares_gaps = any(variable.declares_gaps for variable in variables)
        self._is_list = isinstance(names, list)
        axes = [len(variable.shape) for variable in variables]
        # `_field_axes` is the number of grid axes. An array with more axes also has a channel axis,
        # such as pressure levels.
        if steps.channels_last:
            self._field_axes = max(axes) - 1  # the array with the most axes ends in its channels
        else:
            self._field_axes = min(axes)  # the array with the fewest axes is a plain field
            if steps.levels_are_channels:
                self._field_axes = min(self._field_axes, 2)
        try:
            # Stacking zero rows gives the shape and the type without reading anything.
            empty = self._stack([np.empty((0, *v.shape), v.dtype) for v in variables])
        except ValueError:
            shapes = ", ".join(f"{a.name} has {a.variable.shape}" for a in self.arrays)
            raise DataError(f"the arrays of a list must be on one grid, but {shapes}") from None
        self.shape = empty.shape[1:]
        self.dtype = empty.dtype
        """The type of the values, regardless of gaps and preprocessing."""
        self._has_channels = self._is_list or steps.channels_last or len(self.shape) not in (0, 2)

    @property
    def n_channels(self) -> int:
        """The length of a sample's first axis, or 1 for a plain field (H, W) or a number."""
        return self.shape[0] if self._has_channels and self.shape[0] <= _MAX_CHANNELS else 1

    @property
    def sizes(self) -> list[int]:
        """The number of values that each array has in a sample, where they follow each other."""
        return [math.prod(array.variable.shape) for array in self.arrays]

    def name_channel(self, channel: int) -> str:
        """Return a channel's array, with its index there if the array has several channels."""
        owners = self._find_array_of_channels() if self._is_list else [0] * self.n_channels
        owner = owners[channel]
        name = self.arrays[owner].name
        if owners.count(owner) == 1:
            return name
        return f"channel {channel - owners.index(owner)} of {name}"

    def _find_array_of_channels(self) -> list[int]:
        points = math.prod(self.shape[1:])
        return [index for index, size in enumerate(self.sizes) for _ in range(size // points)]

    def read_history(self, rows: np.ndarray, length: int) -> np.ndarray:
        """Return the preprocessed inputs of the `length` rows that end with each of `rows`."""
        if length == 1:
            return self.read(rows)
        rows_BT = rows[:, None] + np.arange(1 - length, 1)
        return self.stack_history(self.read(rows_BT.ravel()).reshape(*rows_BT.shape, *self.shape))

    def stack_history(self, values: np.ndarray) -> np.ndarray:
        """Turn consecutive rows (B, T, *shape) into channels, with static inputs only once."""
        n_samples, length = values.shape[:2]
        if not self._has_channels:
            return values if length > 1 else values[:, 0]
        values = values.reshape(n_samples, length * self.shape[0], *self.shape[1:])
        is_static = np.array([array.variable.is_static for array in self.arrays])
        if not is_static.any():
            return values
        is_kept_TC = np.tile(~is_static[self._find_array_of_channels()], (length, 1))
        is_kept_TC[-1] = True
        return values.compress(is_kept_TC.ravel(), axis=1)

    def read_decoded(self, rows: np.ndarray) -> np.ndarray:
        """Return ascending, distinct rows before filling and scaling, with NaN for gaps."""
        values = self.read_observed(rows)
        if self.steps.change_over:
            values = values.astype(float_dtype(values.dtype), copy=False)
            values -= self.read_observed(rows - self.steps.change_over)
        return values

    def read_observed(self, rows: np.ndarray) -> np.ndarray:
        """Return the files' values of ascending, distinct rows, with NaN for gaps."""
        parts = [array.read(rows) for array in self.arrays]
        for array, part in zip(self.arrays, parts, strict=True):
            takes_nan_for_gap = self.declares_gaps or self.steps.fill
            if takes_nan_for_gap and not array.variable.declares_gaps and np.isnan(part).any():
                raise make_nan_error(array.name)
        return self._stack(parts)

    def read(self, rows: np.ndarray) -> np.ndarray:
        """Return the preprocessed values of `rows`, which may be unordered or repeated."""
        is_ascending = (rows[1:] > rows[:-1]).all()
        if not is_ascending:
            ordered, inverse = np.unique(rows, return_inverse=True)
            return self.read(ordered).take(inverse, axis=0)
        values = self.read_decoded(rows)
        steps = self.steps
        if steps.gap_label is not None:
            # Float labels, such as one-hot rows, are converted and checked later.
            dtype = float if self.dtype.kind == "f" else np.int64
            labels: np.ndarray = np.nan_to_num(values).astype(dtype)
            labels[np.isnan(values)] = steps.gap_label
            return labels
        if not steps.fill and not steps.std:
            return values
        values = values.astype(float_dtype(values.dtype), copy=False)
        # Whichever of the two lists is set has one entry for each channel.
        values_BCN = values.reshape(len(rows), len(steps.fill or steps.std), -1)
        if steps.fill and np.isnan(values_BCN.max()):  # the maximum is the fastest test
            is_gap = np.isnan(values_BCN)
            np.copyto(values_BCN, np.array(steps.fill, values.dtype)[:, None], where=is_gap)
        if steps.std:
            values_BCN -= np.array(steps.mean, values.dtype)[:, None]
            values_BCN /= np.array(steps.std, values.dtype)[:, None]
        if steps.keeps_integers:
            values_BCN = values_BCN.round().astype(np.int64)
        return values_BCN.reshape(values.shape)

    def _stack(self, parts: list[np.ndarray]) -> np.ndarray:
        channels = []
        for part in parts:
            has_channels = part.ndim - 1 > self._field_axes
            if has_channels and self.steps.channels_last:
                part = np.moveaxis(part, -1, 1)
            if self._is_list:
                part = part.astype(float_dtype(part.dtype), copy=False)
                # All axes before the grid become channels. A plain field has none, and gets one.
                cut = max(1, part.ndim - self._field_axes)
                part = part.reshape(len(part), math.prod(part.shape[1:cut]), *part.shape[cut:])
            channels.append(part)
        stacked = channels[0] if len(channels) == 1 else np.concatenate(channels, axis=1)
        return np.ascontiguousarray(stacked)


def make_nan_error(name: str) -> DataError:
    """Return the error for an array with values that are neither finite nor declared as gaps."""
    return DataError(
        f"{name} holds inf or NaN that are not declared as gaps. Replace them, or give the array "
        "the attribute _FillValue with that value"
    )
