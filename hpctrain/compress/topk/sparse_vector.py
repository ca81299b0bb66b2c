"""The elements that top-k has received, and the operations that apply them on a CPU.

Each operation has a NumPy version and a numba kernel that uses all of the rank's threads. They add
in the same order and round every operation, so the results are bitwise identical on any processor.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from hpctrain.compress.kernel_threads import concatenate_parts, map_over_ranges
from hpctrain.compress.numba_fallback import ChosenKernel

ELEMENTS_PER_ENTRY = 16
"""Visiting one entry takes about as long as this many elements of a dense pass."""


@dataclass(frozen=True)
class SparseVector:
    """A float32 vector of length `n`, as entries whose indices may repeat and have any order."""

    n: int
    indices_K: np.ndarray
    """(K,) int64, contiguous."""
    values_K: np.ndarray
    """(K,) float32, contiguous."""
    kernel: ChosenKernel = "numpy"
    is_distinct: bool = False
    """True if no index repeats."""

    def __post_init__(self) -> None:
        if len(self.indices_K) != len(self.values_K):  # numba checks no array bounds
            raise ValueError(
                f"a sparse vector has {len(self.indices_K)} indices but {len(self.values_K)} values"
            )

    def add_to(self, vector_N: np.ndarray, sign: int = 1) -> None:
        """Add the entries to a dense vector in their order, or subtract them if `sign` is -1."""
        if self.kernel == "numpy":
            operation = np.add if sign > 0 else np.subtract
            operation.at(vector_N, self.indices_K, self.values_K)
            return
        from hpctrain.compress.topk.apply_numba import add_in_range

        def add_entries(first: int, last: int) -> None:
            entries = self.indices_K[first:last], self.values_K[first:last]
            add_in_range(vector_N, *entries, sign, 0, len(vector_N))

        if self.is_distinct:
            map_over_ranges(add_entries, len(self.indices_K), ELEMENTS_PER_ENTRY)
        else:  # each thread reads all indices, so that only one thread adds to an element
            add = partial(add_in_range, vector_N, self.indices_K, self.values_K, sign)
            map_over_ranges(add, len(vector_N), self._cost_per_element)

    def zero_in(self, vector_N: np.ndarray) -> None:
        """Set a dense vector to zero at the entries' indices."""

        def zero_entries(first: int, last: int) -> None:
            vector_N[self.indices_K[first:last]] = 0.0

        map_over_ranges(zero_entries, len(self.indices_K), ELEMENTS_PER_ENTRY)

    def coalesce(self) -> SparseVector:
        """Return the same vector with ascending, distinct indices and without zeros."""
        fits_kernel = max(self.n, len(self.indices_K)) <= 1 << 32
        if self.kernel == "numpy" or not fits_kernel:
            sums_N = np.zeros(self.n, np.float32)
            self.add_to(sums_N)
            indices_K = np.flatnonzero(sums_N != 0.0)
            return replace(self, indices_K=indices_K, values_K=sums_N.take(indices_K))
        from hpctrain.compress.topk.apply_numba import merge_runs

        # The messages of the built-in collectives ascend, so there is at most one run for each.
        descents = np.flatnonzero(self.indices_K[1:] <= self.indices_K[:-1]) + 1
        edges = np.concatenate([[0], descents, [len(self.indices_K)]])
        if len(self.indices_K):
            ends_of_runs = self.indices_K[np.concatenate([edges[:-1], edges[1:] - 1])]
            if ends_of_runs.min() < 0 or ends_of_runs.max() >= self.n:
                raise IndexError("an index of a sparse message lies outside the vector")
        if not len(descents) and not (self.values_K == 0.0).any():
            return self
        merge = partial(merge_runs, self.indices_K, self.values_K, edges)
        parts = map_over_ranges(merge, self.n, self._cost_per_element)
        indices_K, values_K = concatenate_parts(parts)
        return replace(self, indices_K=indices_K, values_K=values_K)

    def narrow(self, start: int, stop: int) -> SparseVector:
        """Return the elements [start, stop) of a coalesced vector."""
        entries = slice(*self.indices_K.searchsorted((start, stop)))
        indices_K = self.indices_K[entries]
        if start:
            indices_K = indices_K - start
        return SparseVector(
            stop - start, indices_K, self.values_K[entries], self.kernel, is_distinct=True
        )

    def sum_squares_as_matrix(self, width: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the statistics of a coalesced vector that holds a matrix, row after row.

        They are each row's number of entries, and the float64 sums of squares of each row and of
        each column. This takes one thread, so that a column is summed in a fixed order.
        """
        height = self.n // width
        if self.kernel == "numba":
            from hpctrain.compress.topk.apply_numba import add_squares

            sums = np.zeros(height, np.int64), np.zeros(height), np.zeros(width)
            add_squares(self.indices_K, self.values_K, *sums)
            return sums
        rows_K = self.indices_K // width
        columns_K = self.indices_K - rows_K * width
        squares_K = np.square(self.values_K, dtype=np.float64)
        # Without any entry, `bincount` returns integers.
        return (
            np.bincount(rows_K, minlength=height),
            np.bincount(rows_K, squares_K, minlength=height).astype(np.float64, copy=False),
            np.bincount(columns_K, squares_K, minlength=width).astype(np.float64, copy=False),
        )

    @property
    def _cost_per_element(self) -> float:
        """The time of visiting all entries, relative to that of a dense pass."""
        return ELEMENTS_PER_ENTRY * len(self.indices_K) / max(self.n, 1)
