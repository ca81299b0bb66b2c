"""One-hot encodes and standardizes a table's columns in blocks, for training and prediction."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np

from hpctrain.errors import ConfigError

_BLOCK_VALUES = 1 << 20
_MIN_BLOCK_COLUMNS = 4
"""NumPy sums a single column in another order than several, which would change a mean's bits."""


@dataclass(frozen=True)
class EncodedColumn:
    """A column of the encoded table, whose values are computed only when they are needed."""

    values_N: np.ndarray
    """Float64 numbers, or the index of each row's category."""
    category: int | None = None
    """The index of the category for which this column is 1; None for numbers."""

    def compute(self) -> np.ndarray:
        return self.values_N if self.category is None else self.values_N == self.category


def list_one_hot_columns(texts: Any, categories: Sequence[str]) -> list[EncodedColumn]:
    """Return a column for each distinct category. Other cells of the Series are 0 in all."""
    import pandas

    distinct = pandas.Index(categories).unique()
    indices_N = distinct.get_indexer(texts)
    return [EncodedColumn(indices_N, category) for category in range(len(distinct))]


def iter_blocks(columns: Sequence[EncodedColumn]) -> Iterator[tuple[slice, np.ndarray]]:
    """Yield the positions of a few columns at a time, and their float64 values (N, K)."""
    width = max(_MIN_BLOCK_COLUMNS, _BLOCK_VALUES // max(1, len(columns[0].values_N)))
    n_blocks = max(1, len(columns) // width)
    # The remainder is spread over the blocks, so that the last one is not too narrow.
    edges = [len(columns) * block // n_blocks for block in range(n_blocks + 1)]
    for start, stop in pairwise(edges):
        values_KN = np.array([column.compute() for column in columns[start:stop]], np.float64)
        yield slice(start, stop), values_KN.T


def check_mean_count(prefix: str, mean: Sequence[float], n_columns: int) -> None:
    """Refuse a configured mean that does not have one value for each encoded column.

    Raises:
        ConfigError: The message names the key, which begins with `prefix`.
    """
    if len(mean) not in (0, n_columns):
        raise ConfigError(
            f"data.{prefix}mean has {len(mean)} values for {n_columns} columns; give "
            f"one for each, or remove it and data.{prefix}std to have them measured"
        )


def write_splits(
    columns: Sequence[EncodedColumn],
    rows: dict[str, np.ndarray],
    outputs: dict[str, np.ndarray],
    scale: tuple[Sequence[float], Sequence[float]] | None,
) -> dict[str, list[float]]:
    """Write the encoded rows of each split into its array, and return the "mean" and "std" used.

    Args:
        columns: The columns of all rows.
        rows: The indices of the "train" rows and of the other splits' rows.
        outputs: Each split's array, with shape (its rows, columns).
        scale: The mean and standard deviation of each column. Empty ones are measured on the
            training rows. With None, nothing is standardized, and the result is empty.
    """
    used: dict[str, list[float]] = {"mean": [], "std": []} if scale else {}
    for span, values_NK in iter_blocks(columns):
        if scale:
            mean_K, std_K = (np.array(given[span]) for given in scale)
            if not len(std_K):
                mean_K, std_K = _measure_scale(values_NK[rows["train"]])
            used["mean"] += mean_K.tolist()
            used["std"] += std_K.tolist()
            values_NK -= mean_K
            values_NK /= std_K
        for split, indices in rows.items():
            outputs[split][:, span] = values_NK[indices]
    return used


def _measure_scale(train_NK: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and the standard deviation of each column; the latter is 1 if constant."""
    std_K = train_NK.std(0)
    # Constant columns are found by their range, because rounding may give a std of 1e-17.
    std_K[train_NK.min(0) == train_NK.max(0)] = 1.0
    return train_NK.mean(0), std_K
