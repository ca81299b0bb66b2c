"""Measures each channel's mean, standard deviation and gaps (missing values) on sampled rows."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from hpctrain.data.arrays.channels import ChannelArray, make_nan_error
from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.loading.index_permutation import IndexPermutation
from hpctrain.data.loading.validation_split import Rows
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator

_SAMPLE_VALUES = 1 << 26
_MIN_ROWS = 8
_MAX_ROWS = 2048
_BLOCK_VALUES = 1 << 20


class Statistics(NamedTuple):
    """Each channel's mean and standard deviation, and the number of gaps over all channels."""

    mean: list[float]
    std: list[float]
    """The standard deviations. A constant channel gets 1, to avoid a division by zero."""
    n_gaps: int
    n_values: int
    is_observed: np.ndarray
    """Where (*shape) any of the rows has a value."""


def sample_input_rows(dataset: OnDiskArrayDataset, training: Rows) -> np.ndarray:
    """Return the ascending input rows of some training pairs, the same for every seed.

    They are random, because evenly spaced rows could all fall into one season.
    """
    row_values = max(math.prod(dataset.input_array.shape), math.prod(dataset.target_array.shape), 1)
    count = min(max(_SAMPLE_VALUES // row_values, _MIN_ROWS), _MAX_ROWS)
    order = IndexPermutation(len(training), make_seeded_generator(RngPurpose.STATISTICS))
    return dataset.find_input_rows(np.sort(training[order[:count]]))


def measure_statistics(array: ChannelArray, rows: np.ndarray) -> Statistics:
    """Compute the statistics of the given ascending rows, ignoring gaps.

    Blocks are merged as in Chan, Golub and LeVeque (1979), which keeps the variance accurate
    where the mean is large.

    Raises:
        DataError: The rows hold inf, or NaN that is not declared as a gap.
    """
    count_C, mean_C, squares_C = np.zeros((3, array.n_channels))
    is_observed = np.full(array.shape, not array.declares_gaps)
    for block_CN in _iter_blocks(array, rows, is_observed):
        is_valid_CN = ~np.isnan(block_CN)
        has_undeclared_nan = not array.declares_gaps and not is_valid_CN.all()
        if np.isinf(block_CN).any() or has_undeclared_nan:
            raise make_nan_error(" or ".join(part.name for part in array.arrays))
        added_C = is_valid_CN.sum(1)
        block_mean_C = np.nansum(block_CN, 1) / np.maximum(added_C, 1)
        shift_C = block_mean_C - mean_C
        weight_C = added_C / np.maximum(count_C + added_C, 1)
        squares_C += np.nansum((block_CN - block_mean_C[:, None]) ** 2, 1)
        squares_C += shift_C**2 * count_C * weight_C
        mean_C += shift_C * weight_C
        count_C += added_C
    std_C = np.sqrt(squares_C / np.maximum(count_C, 1))
    is_constant_C = std_C <= 1e-12 * np.abs(mean_C)  # up to rounding errors
    std_C[is_constant_C] = 1
    n_values = len(rows) * math.prod(array.shape)
    n_gaps = n_values - int(count_C.sum())
    return Statistics(mean_C.tolist(), std_C.tolist(), n_gaps, n_values, is_observed)


def _iter_blocks(
    array: ChannelArray, rows: np.ndarray, is_observed: np.ndarray
) -> Iterator[np.ndarray]:
    """Yield the values as small float64 blocks (channels, n), and mark them in `is_observed`."""
    n_channels = array.n_channels
    rows_per_read = max(1, _BLOCK_VALUES // math.prod(array.shape))
    for start in range(0, len(rows), rows_per_read):
        values = array.read_decoded(rows[start : start + rows_per_read])
        if not is_observed.all():
            is_observed |= ~np.isnan(values).all(0)
        values_CBN = values.reshape(len(values), n_channels, -1).swapaxes(0, 1)
        values_CN = values_CBN.reshape(n_channels, -1)
        for block_CN in np.array_split(values_CN, math.ceil(values.size / _BLOCK_VALUES), axis=1):
            yield block_CN.astype(np.float64)
