"""Turns input or target arrays into samples: stacks channels, fills gaps and standardizes.

A gap is a missing value, which a file declares by an attribute such as `_FillValue`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from hpctrain.data.arrays.inspection import Names, Variable, as_list
from hpctrain.data.arrays.joined_array import JoinedArray, OpenFiles
from hpctrain.data.arrays.stored_array import float_dtype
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


class ChannelArray:
    """The inputs or the targets (N, *shape) of a dataset, with their channels first. Local.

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
        try:
            # Stacking zero rows gives the shape and the type without reading anything.
            empty = self._stack([np.empty((0, *v.shape), v.dtype) for v in variables])
        except ValueError:
            shapes = ", ".join(f"{a.name} has {a.variable.shape}" for a in self.arrays)
            raise DataError(f"the arrays of a list must be on one grid, but {shapes}") from None
        self.shape = empty.shape[1:]
        self.dtype = empty.dtype
        """The type of the values, regardless of gaps and preprocessing."""

    @property
    def n_channels(self) -> int:
        """The length of a sample's first axis, or 1 for a plain field (H, W) or a number."""
        has_channels = self._is_list or self.steps.channels_last or len(self.shape) not in (0, 2)
        return self.shape[0] if has_channels and self.shape[0] <= _MAX_CHANNELS else 1

    def read_decoded(self, rows: np.ndarray) -> np.ndarray:
        """Return ascending, distinct rows in their original units, with NaN for gaps."""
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
        if steps.fill and (is_gap := np.isnan(values_BCN)).any():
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
                part = part if has_channels else part[:, None]
            channels.append(part)
        stacked = channels[0] if len(channels) == 1 else np.concatenate(channels, axis=1)
        return np.ascontiguousarray(stacked)


def make_nan_error(name: str) -> DataError:
    """Return the error for an array with values that are neither finite nor declared as gaps."""
    return DataError(
        f"{name} holds inf or NaN that are not declared as gaps. Replace them, or give the array "
        "the attribute _FillValue with that value"
    )
