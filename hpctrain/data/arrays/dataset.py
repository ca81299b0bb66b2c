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


class OnDiskArrayDataset:
    """The pairs (inputs[row], targets[row + lead]), which are read on demand. Local.

    No pair spans an interruption of the time coordinate.
    """

    def __init__(
        self, inputs: ChannelArray, targets: ChannelArray, lead: int, files: OpenFiles
    ) -> None:
        self.input_array = inputs
        self.target_array = targets
        self.lead = lead
        self.files = files
        arrays = inputs.arrays + targets.arrays
        self.interruptions = sorted({row for a in arrays for row in a.variable.interruptions})
        # The first row and the first pair of each stretch between two interruptions.
        self._first_rows = np.array([0, *self.interruptions])
        lengths = np.diff([*self._first_rows, inputs.n_rows])
        self._first_pairs = np.cumsum([0, *np.maximum(lengths - lead, 0)])
        if not len(self):
            raise DataError(
                f"data.lead = {lead} leaves no pair, because {arrays[0].name} has at most "
                f"{lengths.max():,} consecutive row(s). Lower it, or give the files a time "
                "coordinate that continues from each to the next"
            )

    def __len__(self) -> int:
        return int(self._first_pairs[-1])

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
        """Return the row of each pair's input."""
        rows = np.asarray(indices, np.int64)
        if self.interruptions:
            stretch = np.searchsorted(self._first_pairs, rows, side="right") - 1
            rows = rows - self._first_pairs[stretch] + self._first_rows[stretch]
        return rows

    def read_batch(self, rows: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Read the pairs with the given indices as (inputs, targets)."""
        input_rows = self.find_input_rows(rows)
        inputs = self.input_array.read(input_rows)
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
