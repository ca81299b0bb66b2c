"""Selects the training and validation rows of a map-style dataset, in bounded memory."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.loading.index_permutation import IndexPermutation
from hpctrain.data.non_iid_partition import train_test_split
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator
from hpctrain.errors import DataError

if TYPE_CHECKING:
    from hpctrain.data.config import ItemSource

MAX_LISTED_ROWS = 10_000_000
"""The largest dataset whose split is stored as index arrays; building them takes 17 bytes a row."""


@dataclass(frozen=True)
class ComputedRows:
    """A range of rows, or of a permutation's entries, that is indexed like an array."""

    positions: range
    order: IndexPermutation | None = None

    def __len__(self) -> int:
        return len(self.positions)

    def __getitem__(self, where: slice | np.ndarray) -> Any:
        if isinstance(where, slice):
            return ComputedRows(self.positions[where], self.order)
        rows = self.positions.start + np.asarray(where, np.int64)
        return rows if self.order is None else self.order.take(rows)


Rows = np.ndarray | ComputedRows


def split_rows(
    config: ItemSource, train: Any, test: Any, *, holds_out_last: bool = False
) -> tuple[Rows, Rows]:
    """Return the rows for training and for validation, the same for every seed.

    Args:
        config: Gives the fraction to hold out, and the limits on both sets.
        train: The training dataset.
        test: The validation dataset, or None to hold out rows of `train`.
        holds_out_last: Hold out the last rows instead of random ones.

    Raises:
        DataError: One of the two sets would be empty.
    """
    train_rows: Rows
    test_rows: Rows
    n_rows = len(train)
    remedy = "provide a separate validation set"
    is_listed = n_rows <= MAX_LISTED_ROWS or config.split_in_memory
    if test is not None:
        train_rows = ComputedRows(range(n_rows))
        test_rows = ComputedRows(range(len(test)))
    elif is_listed and not holds_out_last:
        train_rows, test_rows = train_test_split(None, n_rows, config.test_fraction, remedy)
    else:
        n_train = n_rows - round(config.test_fraction * n_rows)
        if n_train in (0, n_rows):
            raise DataError(
                f"data.test_fraction = {config.test_fraction:g} leaves {n_train:,} of the "
                f"{n_rows:,} samples for training; change it, or {remedy}"
            )
        order = None
        if not holds_out_last:
            order = IndexPermutation(n_rows, make_seeded_generator(RngPurpose.SPLIT))
        train_rows = ComputedRows(range(n_train), order)
        test_rows = ComputedRows(range(n_train, n_rows), order)
    return train_rows[: config.limit_train], test_rows[: config.limit_test]
