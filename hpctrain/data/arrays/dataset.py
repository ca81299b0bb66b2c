"""A map-style dataset that reads rows on demand from NumPy or HDF5 arrays on disk."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.data.file_io import check_memmap_not_truncated


class OnDiskArrayDataset:
    """A map-style dataset of (input row, target row) pairs from two NumPy or HDF5 arrays."""

    def __init__(self, inputs: Any, targets: Any) -> None:
        self._inputs = inputs
        self.targets = targets

    def __len__(self) -> int:
        return len(self._inputs)

    def __getitem__(self, row: int) -> tuple[np.ndarray, np.ndarray]:
        return _to_native_byte_order(self._inputs[row]), _to_native_byte_order(self.targets[row])

    def read_batch(self, rows: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Read the given rows of the input and target arrays as a pair of tensors. Local.

        One indexing call per array is about 10 times faster than reading the rows singly.
        """
        check_memmap_not_truncated(self._inputs)
        check_memmap_not_truncated(self.targets)
        ordered, inverse = np.unique(rows, return_inverse=True)  # HDF5 needs sorted indices
        inputs = _to_native_byte_order(self._inputs[ordered])[inverse]
        targets = _to_native_byte_order(self.targets[ordered])[inverse]
        return torch.from_numpy(inputs), torch.from_numpy(targets)


def _to_native_byte_order(rows: Any) -> np.ndarray:
    """Return a copy of the array in native byte order, the only one that torch supports."""
    copy = np.array(rows)
    return copy.astype(copy.dtype.newbyteorder("="), copy=False)
