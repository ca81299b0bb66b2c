"""A map-style dataset that reads rows on demand from NumPy or HDF5 arrays on disk."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.data.file_io import require_whole


class Rows:
    """A map-style dataset of (input row, target row) pairs from two NumPy or HDF5 arrays."""

    def __init__(self, inputs: Any, targets: Any) -> None:
        self._inputs = inputs
        self.targets = targets

    def __len__(self) -> int:
        return len(self._inputs)

    def __getitem__(self, row: int) -> tuple[np.ndarray, np.ndarray]:
        return _native(self._inputs[row]), _native(self.targets[row])

    def batch(self, rows: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Read several rows in one indexing call, about 10 times faster than singly. Local."""
        require_whole(self._inputs)
        require_whole(self.targets)
        ordered, inverse = np.unique(rows, return_inverse=True)  # HDF5 needs sorted indices
        inputs, targets = (_native(a[ordered])[inverse] for a in (self._inputs, self.targets))
        return torch.from_numpy(inputs), torch.from_numpy(targets)


def _native(rows: Any) -> np.ndarray:
    """Return a copy of the array in native byte order, the only one that torch supports."""
    copy = np.array(rows)
    return copy.astype(copy.dtype.newbyteorder("="), copy=False)
