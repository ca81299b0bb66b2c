"""A matrix of low rank, held as two factors, and the operations that apply it.

On a CPU, each operation has a NumPy version and a numba kernel. Unlike a matrix product of a
library, they add in a fixed order, so the results are bitwise identical on any processor.

Shapes: R rows and C columns of the matrix, J rows of a factor (an even number), K entries.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.kernel_threads import concatenate_parts, map_over_ranges
from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.sparse_vector import ELEMENTS_PER_ENTRY

_BLOCK = 1 << 15
"""The number of elements on which NumPy works at a time, so that they stay in the cache."""


@dataclass(frozen=True)
class FactoredMatrix:
    """The float32 matrix `left_JR.T @ right_JC`. Both factors are contiguous."""

    left_JR: Tensor
    right_JC: Tensor
    kernel: ChosenKernel

    def add_to(self, source_N: Tensor, out_N: Tensor) -> None:
        """Add the matrix to `source_N`, row after row. `out_N` gets the sum, and may be it."""
        if out_N.device.type != "cpu":
            shape = self.left_JR.shape[1], self.right_JC.shape[1]
            torch.addmm(source_N.view(shape), self.left_JR.T, self.right_JC, out=out_N.view(shape))
            return
        add: Callable[..., None] = add_product_with_numpy
        if self.kernel == "numba":
            from hpctrain.compress.topk.apply_numba import add_product

            add = add_product
        factors = self.left_JR.numpy(), self.right_JC.numpy()

        def add_range(start: int, stop: int) -> None:
            add(source_N.numpy()[start:stop], out_N.numpy()[start:stop], *factors, start)

        map_over_ranges(add_range, len(out_N), unit_elements=1)

    def take(self, indices_K: np.ndarray) -> np.ndarray:
        """Return the (K,) elements at these ascending indices, on a CPU."""
        left_JR, right_JC = self.left_JR.numpy(), self.right_JC.numpy()
        if self.kernel == "numba":
            from hpctrain.compress.topk.apply_numba import take_from_product

            def take_entries(first: int, last: int) -> tuple[np.ndarray]:
                return (take_from_product(indices_K[first:last], left_JR, right_JC),)

            parts = map_over_ranges(take_entries, len(indices_K), ELEMENTS_PER_ENTRY)
            return concatenate_parts(parts)[0]
        rows_K, columns_K = np.divmod(indices_K, right_JC.shape[1])
        values_K = np.zeros(len(indices_K), np.float32)
        for left_R, right_C in zip(left_JR, right_JC, strict=True):
            values_K += left_R[rows_K] * right_C[columns_K]
        return values_K


def add_product_with_numpy(
    source_N: np.ndarray, out_N: np.ndarray, left_JR: np.ndarray, right_JC: np.ndarray, start: int
) -> None:
    """Set `out_N` to `source_N` plus the elements of the factors' product from `start` on."""
    width = right_JC.shape[1]
    for first in range(0, len(out_N), _BLOCK):
        block = out_N[first : first + _BLOCK]
        block[:] = source_N[first : first + _BLOCK]
        row, column = divmod(start + first, width)
        rows = slice(row, (start + first + len(block) - 1) // width + 1)
        with np.errstate(all="ignore"):  # the selection reports inf and NaN
            for left_R, right_C in zip(left_JR, right_JC, strict=True):
                block += np.outer(left_R[rows], right_C).reshape(-1)[column : column + len(block)]
