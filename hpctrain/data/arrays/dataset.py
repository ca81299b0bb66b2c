"""A map-style dataset that pairs rows of the inputs with rows of the targets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.data.arrays.channels import ChannelArray
from hpctrain.data.arrays.joined_array import OpenFiles
from hpctrain.errors import DataError


class Pairs:
    """Numbers the input rows that have their `history` and their target in one stretch of time."""

    def __init__(self, n_rows: int, interruptions: list[int], lead: int, history: int) -> None:
        starts = np.array([0, *interruptions])
        self.lengths = np.diff([*starts, n_rows])
        """The number of rows in each stretch between two interruptions."""
        self._first_rows = starts + history - 1
        self._counts = np.maximum(self.lengths - lead - history + 1, 0)
        self._first_pairs = np.cumsum([0, *self._counts])

    def __len__(self) -> int:
        return int(self._first_pairs[-1])

    def find_rows(self, indices: Sequence[int] | np.ndarray) -> np.ndarray:
        """Return the last input row of each pair."""
        pairs = np.asarray(indices, np.int64)
        stretch = np.searchsorted(self._first_pairs, pairs, side="right") - 1
        rows: np.ndarray = pairs - self._first_pairs[stretch] + self._first_rows[stretch]
        return rows

    def count_before(self, row: int) -> int:
        """Return the number of pairs whose input ends before a row."""
        return int(np.clip(row - self._first_rows, 0, self._counts).sum())


class OnDiskArrayDataset:
    """The pairs (inputs[row], targets[row + lead]), which are read on demand.

    An input consists of `history` rows. No pair spans an interruption of the time coordinate.
    """

    def __init__(
        self,
        inputs: ChannelArray,
        targets: ChannelArray,
        lead: int,
        files: OpenFiles,
        history: int = 1,
    ) -> None:
        self.input_array = inputs
        self.target_array = targets
        self.lead = lead
        self.history = history
        self.files = files
        arrays = inputs.arrays + targets.arrays
        self.interruptions = sorted({row for a in arrays for row in a.variable.interruptions})
        self.pairs = Pairs(inputs.n_rows, self.interruptions, lead, history)
        self.pairs_without_history = Pairs(inputs.n_rows, self.interruptions, lead, 1)
        if not len(self):
            with_history = f" with data.history = {history}" if history > 1 else ""
            raise DataError(
                f"data.lead = {lead}{with_history} leaves no pair, because {arrays[0].name} has at "
                f"most {self.pairs.lengths.max():,} consecutive row(s). Lower it, or give the "
                "files a time coordinate that continues from each to the next. With data.align = "
                "false, pairs may span the holes inside a file"
            )

    def __len__(self) -> int:
        return len(self.pairs)

    def __getitem__(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        index = range(len(self))[index]  # resolves a negative index, or raises IndexError
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[tuple[np.ndarray, np.ndarray]]:
        inputs, targets = self.read_batch(indices)
        return list(zip(inputs.numpy(), targets.numpy(), strict=True))

    @property
    def targets(self) -> _Targets:
        """The targets of all pairs. The attribute is named as in torchvision's datasets."""
        return _Targets(self)

    def find_input_rows(self, indices: Sequence[int] | np.ndarray) -> np.ndarray:
        """Return the last row of each pair's input."""
        return self.pairs.find_rows(indices)

    def read_batch(self, rows: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Read the pairs with the given indices as (inputs, targets)."""
        input_rows = self.find_input_rows(rows)
        inputs = self.input_array.read_history(input_rows, self.history)
        targets = self.target_array.read(input_rows + self.lead)
        return torch.from_numpy(inputs), torch.from_numpy(targets)


@dataclass(frozen=True)
class _Targets:
    """A dataset's targets as an array that is read when it is sliced."""

    dataset: OnDiskArrayDataset

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, where: slice) -> np.ndarray:
        rows = self.dataset.find_input_rows(np.arange(*where.indices(len(self))))
        return self.dataset.target_array.read(rows + self.dataset.lead)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[:], dtype)
