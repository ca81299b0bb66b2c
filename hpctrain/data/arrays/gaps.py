"""Finds what consists only of gaps: a validation set, a training channel, or points like land."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from hpctrain.data.arrays.channels import ChannelArray
from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.arrays.statistics import Statistics
from hpctrain.data.loading.validation_split import Rows

_BLOCK_VALUES = 1 << 20
_GLANCE_ROWS = 128
_GLANCE_VALUES = 1 << 26
_SEARCH_VALUES = 1 << 30
"""The most values of each split that are searched for points that have a target only rarely."""


@dataclass(frozen=True)
class Side:
    """The inputs or the targets of some pairs of a dataset."""

    dataset: OnDiskArrayDataset
    pairs: Rows
    is_target: bool

    @property
    def array(self) -> ChannelArray:
        """The array that holds them."""
        return self.dataset.target_array if self.is_target else self.dataset.input_array

    def scan(self, count: int | None = None) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield blocks of rows (B,), and where they have values (B, *shape).

        With `count`, only so many pairs are read, evenly spread from the first to the last.
        """
        n_pairs = len(self.pairs)
        count = min(count or n_pairs, n_pairs)
        start = 0
        while start < count:
            # The blocks grow, because most searches end with their first row.
            stop = min(2 * start + 1, start + self.count_rows(_BLOCK_VALUES), count)
            positions = np.arange(start, stop) * (n_pairs - 1) // max(count - 1, 1)
            rows = np.sort(self.dataset.find_input_rows(self.pairs[positions]))
            rows += self.dataset.lead if self.is_target else 0
            yield rows, ~np.isnan(self.array.read_decoded(rows))
            start = stop

    def glance(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Scan as many pairs as the start of every job can afford."""
        return self.scan(min(self.count_rows(_GLANCE_VALUES), _GLANCE_ROWS))

    def count_rows(self, n_values: int) -> int:
        """Return how many rows hold so many values, but at least two."""
        return max(2, n_values // max(1, math.prod(self.array.shape)))


def describe_empty_validation(targets: Side) -> str:
    """Return an error message if no validation target has a value."""
    if not targets.array.declares_gaps or any(found.any() for _, found in targets.scan()):
        return ""
    return (
        f"{targets.array.arrays[0].name}: all {len(targets.pairs):,} validation targets consist of "
        "gaps, so no error can be measured. Remove the empty rows, choose another validation set, "
        "or correct the attribute _FillValue or valid_range"
    )


def search_empty_channels(
    training: Side, validation: Side, measured: Statistics
) -> tuple[list[int], str]:
    """Look for values of the channels that validation has, but the measured rows lack.

    Returns:
        Training rows that have such values, and an error message if a channel has none.
    """
    n_channels = training.array.n_channels
    is_empty_C = ~measured.is_observed.reshape(n_channels, -1).any(1)
    if not is_empty_C.any() or validation.array.n_channels != n_channels:
        return [], ""
    is_needed_C = np.zeros(n_channels, bool)
    for rows, found in validation.glance():
        is_needed_C |= is_empty_C & found.reshape(len(rows), n_channels, -1).any((0, 2))
    if not is_needed_C.any():
        return [], ""
    filled_rows = []
    for rows, found in training.scan():
        is_filled_BC = is_needed_C & found.reshape(len(rows), n_channels, -1).any(2)
        filled_rows += rows[is_filled_BC.any(1)].tolist()
        is_needed_C &= ~is_filled_BC.any(0)
        if not is_needed_C.any():
            return filled_rows, ""
    return [], (
        f"{training.array.name_channel(int(is_needed_C.argmax()))} has only gaps in all "
        f"{len(training.pairs):,} training samples, but values in the validation set. Leave it "
        "out, or merge channels that continue each other, such as those of ERA5's axis expver. "
        "To train with it anyway, set data.align = false"
    )


def find_unobserved_points(training: Side, validation: Side, measured: Statistics) -> np.ndarray:
    """Return where (*shape) the targets never have a value."""
    is_unobserved = ~measured.is_observed
    if not is_unobserved.any():
        return is_unobserved
    sides = [training]
    if validation.array.shape == training.array.shape:
        sides.append(validation)
        for _, found in validation.glance():
            is_unobserved &= ~found.any(0)
    # Gaps that are the same in all measured rows are permanent. Others, like clouds, need a search.
    n_rows = measured.n_values // is_unobserved.size
    if measured.n_gaps > n_rows * is_unobserved.sum():
        for side in sides:
            for _, found in side.scan(side.count_rows(_SEARCH_VALUES)):
                is_unobserved &= ~found.any(0)
    return is_unobserved
