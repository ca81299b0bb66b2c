"""Describes the sum of residual and gradient that top-k computes while it selects.

The gradient may be "borrowed": read in place from DDP's buckets instead of being copied.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np


@dataclass(frozen=True)
class BorrowedGradient:
    """A float32 gradient vector that is stored in several separate arrays. Local."""

    parts: dict[int, np.ndarray]
    """The contiguous parts, keyed by their offsets in the vector, in ascending order."""
    scale: float = 1.0
    """The factor by which the parts are multiplied when they are read."""

    def __len__(self) -> int:
        return sum(len(part_N) for part_N in self.parts.values())

    def read(self, region: slice) -> np.ndarray:
        """Return a scaled copy of a slice of the vector."""
        first, stop, stride = region.indices(len(self))
        slices = []
        for start, part_N in self.parts.items():
            offset = first - start
            if offset < 0:  # the slice has begun in an earlier part
                offset %= stride
            slices.append(part_N[offset : max(stop - start, 0) : stride])
        values_K: np.ndarray = np.concatenate(slices)
        values_K *= np.float32(self.scale)
        return values_K

    def overwrite(self, summands: Iterable[tuple[np.ndarray, np.ndarray]]) -> None:
        """Replace the parts by a sum of sparse vectors, given as their indices and values."""
        # `concatenate` needs at least one array.
        all_indices: list[np.ndarray] = [np.empty(0, np.int64)]
        all_values: list[np.ndarray] = [np.empty(0, np.float32)]
        for indices, values in summands:
            all_indices.append(indices)
            all_values.append(values)
        indices_K = np.concatenate(all_indices)
        # The stable sort keeps the summands' order, so that all ranks round alike.
        order_K = np.argsort(indices_K, kind="stable")
        indices_K = indices_K.take(order_K)
        values_K = np.concatenate(all_values).take(order_K)
        for start, part_N in self.parts.items():
            first, stop = np.searchsorted(indices_K, (start, start + len(part_N)))
            part_N.fill(0.0)
            np.add.at(part_N, indices_K[first:stop] - start, values_K[first:stop])


@dataclass(frozen=True)
class ScaledSum:
    """The terms of `torch.add(decay * base_N, step_N, alpha=factor)`: contiguous, and float32."""

    base_N: np.ndarray
    step_N: np.ndarray | BorrowedGradient
    factor: float
    decay: float = 1.0
