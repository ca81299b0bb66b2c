"""Rows of arrays that stay in their files, as a data set."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.data.file_io import require_whole


class Rows:
    """Pairs of rows of two arrays, of NumPy or HDF5."""

    def __init__(self, inputs: Any, targets: Any) -> None:
        self._inputs = inputs
        self.targets = targets

    def __len__(self) -> int:
        return len(self._inputs)

    def __getitem__(self, row: int) -> tuple[np.ndarray, np.ndarray]:
        return _native(self._inputs[row]), _native(self.targets[row])

    def batch(self, rows: Sequence[int]) -> tuple[Tensor, Tensor]:
        """The pairs of these rows, read at once: that takes a tenth of the time. Local."""
        require_whole(self._inputs)
        require_whole(self.targets)
        ordered, places = np.unique(rows, return_inverse=True)  # as HDF5 wants them
        inputs, targets = (_native(part[ordered])[places] for part in (self._inputs, self.targets))
        return torch.from_numpy(inputs), torch.from_numpy(targets)


def _native(rows: Any) -> np.ndarray:
    """A copy in this machine's byte order, which is the only one that torch knows."""
    copy = np.array(rows)
    return copy.astype(copy.dtype.newbyteorder("="), copy=False)
