"""The weights by which top-k can rank the elements of matrices: one factor per row and column."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.state import StridedRange
from hpctrain.transport.pinned_memory import upload


@dataclass(frozen=True)
class SelectionWeights:
    """The top-k ranking weights for a range of the flat vector, which holds M matrices.

    Top-k ranks an element by its magnitude times the factors of its row and its column.
    """

    factors_F: Tensor
    """Positive float32 factors: for each matrix those of its rows, and then of its columns."""
    matrices_4M: np.ndarray
    """One int64 column per matrix: its start in the flat vector, its start in `factors_F`, its
    height and its width.
    """
    span: StridedRange
    """The indices of the vector's elements in the flat vector."""

    def narrow(self, start: int, stop: int | None) -> SelectionWeights:
        """Return the weights of the elements [start, stop) of a contiguous vector."""
        offset = self.span.start
        end = self.span.stop if stop is None else offset + stop
        return replace(self, span=StridedRange.contiguous(offset + start, end))

    def take(self, positions_K: np.ndarray, kernel: ChosenKernel = "numpy") -> np.ndarray:
        """Return the (K,) weights of some of the vector's elements, on the CPU."""
        span = self.span
        positions_K = positions_K.astype(np.int64, copy=False)
        factors_F = self.factors_F.numpy()
        weights_K: np.ndarray
        if kernel == "numba":
            from hpctrain.compress.topk.entries_numba import take_weights

            layout = span.start, span.block, span.stride
            weights_K = take_weights(factors_F, self.matrices_4M, layout, positions_K)
            return weights_K
        gaps_K = positions_K // span.block * (span.stride - span.block)
        indices_K = span.start + positions_K + gaps_K
        matrices_K = np.searchsorted(self.matrices_4M[0], indices_K, side="right") - 1
        starts_K, firsts_K, heights_K, widths_K = self.matrices_4M.take(matrices_K, axis=1)
        rows_K, columns_K = np.divmod(indices_K - starts_K, widths_K)
        weights_K = factors_F[firsts_K + rows_K]
        weights_K *= factors_F[firsts_K + heights_K + columns_K]
        return weights_K

    def take_on_device(self, positions: Tensor) -> Tensor:
        """Return the weights at int64 distances from the span's start. It waits for no GPU."""
        matrices_4M = upload(self.matrices_4M, self.factors_F.device)
        indices = positions + self.span.start
        matrices = torch.searchsorted(matrices_4M[0], indices, right=True).sub_(1)
        starts, firsts, heights, widths = matrices_4M[:, matrices]
        indices -= starts
        row_factors = self.factors_F[firsts + indices // widths]
        return row_factors.mul_(self.factors_F[firsts + heights + indices % widths])

    def to_tensor(self) -> Tensor:
        """Return the (N,) weights of all elements, as a new tensor on the factors' device."""
        span = self.span
        length = max(span.stop - span.start, 0)
        # The padding completes the last stride.
        parts = [*self._list_outer_products(), self.factors_F.new_ones(-length % span.stride)]
        blocks = torch.cat(parts).view(-1, span.stride)[:, : span.block]
        return blocks.flatten()[: span.count_below(span.stop)]

    def _list_outer_products(self) -> list[Tensor]:
        """Return the weights from the span's start to its stop, as one vector for each matrix."""
        products = []
        for start, first, height, width in self.matrices_4M.T.tolist():
            begin = max(self.span.start - start, 0)
            end = min(self.span.stop - start, height * width)
            if begin >= end:
                continue
            first_row = begin // width
            last_row = (end - 1) // width
            rows_R = self.factors_F[first + first_row : first + last_row + 1]
            columns_C = self.factors_F.narrow(0, first + height, width)
            whole_rows = torch.outer(rows_R, columns_C).view(-1)
            products.append(whole_rows.narrow(0, begin % width, end - begin))
        return products
