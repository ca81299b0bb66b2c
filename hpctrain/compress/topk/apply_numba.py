"""numba kernels that apply top-k's received elements, for `sparse_vector.py` and sparse AdamW.

They are compiled without `fastmath`, because all ranks must get bitwise identical weights. Unsigned
indices spare numba its test for negative ones, which would keep a loop from being vectorized.
"""

from __future__ import annotations

import numpy as np
from numba import float32, float64, int64, types, uint64, void

from hpctrain.compress.kernel_cache import inlined, kernel
from hpctrain.compress.topk.select_numba import FLOATS, find_above

_INTEGERS = int64[::1]
_MERGE_TILE = 4096
_UPDATE_TILE = 512
"""The numbers of elements that are made dense at a time, in the first-level cache."""
_MIN_NORMAL = np.finfo(np.float32).tiny


@kernel(void(FLOATS, _INTEGERS, FLOATS, float32, int64, int64))
def add_in_range(vector_N, indices_K, values_K, sign, start, stop):  # type: ignore[no-untyped-def]
    """Add `sign` times those entries to the vector whose indices lie in [start, stop)."""
    for entry in range(len(indices_K)):
        index = indices_K[entry]
        if not 0 <= index < len(vector_N):
            raise IndexError("an index of a sparse message lies outside the vector")
        if start <= index < stop:
            vector_N[uint64(index)] += sign * values_K[entry]


@inlined
def _bisect(indices_K, low, high, index):  # type: ignore[no-untyped-def]
    """Return the first of the ascending entries [low, high) whose index is at least `index`."""
    while low < high:
        middle = (low + high) >> 1
        if indices_K[middle] < index:
            low = middle + 1
        else:
            high = middle
    return low


@kernel(types.Tuple((_INTEGERS, FLOATS))(_INTEGERS, FLOATS, _INTEGERS, int64, int64))
def merge_runs(indices_K, values_K, edges, start, stop):  # type: ignore[no-untyped-def]
    """Return the indices and values of the non-zero sums of the entries in [start, stop).

    The indices ascend within each run of entries [edges[m], edges[m + 1]).
    """
    n_runs = len(edges) - 1
    next_M = np.empty(n_runs, np.int64)
    capacity = 0
    for run in range(n_runs):
        next_M[run] = _bisect(indices_K, edges[run], edges[run + 1], start)
        capacity += _bisect(indices_K, edges[run], edges[run + 1], stop) - next_M[run]
    merged_indices = np.empty(capacity, np.int64)
    merged_values = np.empty(capacity, np.float32)

    sums_T = np.zeros(_MERGE_TILE, np.float32)
    offsets_T = np.empty(_MERGE_TILE + 1, np.uint32)
    count = 0
    for first in range(start, stop, _MERGE_TILE):
        last = min(first + _MERGE_TILE, stop)
        for run in range(n_runs):
            entry = uint64(next_M[run])
            end = uint64(edges[run + 1])
            while entry < end and indices_K[entry] < last:
                sums_T[uint64(indices_K[entry] - first)] += values_K[entry]
                entry += uint64(1)
            next_M[run] = entry
        for hit in range(find_above(sums_T, 0, _MERGE_TILE, 0, offsets_T, 0)):
            offset = offsets_T[hit]
            merged_indices[uint64(count)] = first + offset
            merged_values[uint64(count)] = sums_T[offset]
            sums_T[offset] = 0.0
            count += 1
    return merged_indices[:count], merged_values[:count]


@kernel(void(_INTEGERS, FLOATS, _INTEGERS, float64[::1], float64[::1]))
def add_squares(indices_K, values_K, counts_R, rows_R, columns_C):  # type: ignore[no-untyped-def]
    """Count a matrix's ascending entries by row, and add their squares by row and by column."""
    width = len(columns_C)
    entry = uint64(0)
    for row in range(len(rows_R)):
        first = entry
        total = 0.0
        while entry < uint64(len(indices_K)):
            column = uint64(indices_K[entry] - row * width)
            if column >= uint64(width):
                break
            square = float64(values_K[entry]) * float64(values_K[entry])
            total += square
            columns_C[column] += square
            entry += uint64(1)
        counts_R[row] = entry - first
        rows_R[row] = total


_STATE = types.UniTuple(FLOATS, 3)
_GRADIENT = types.Tuple((FLOATS, _INTEGERS, FLOATS, FLOATS))


@kernel(void(_STATE, _GRADIENT, FLOATS, int64, int64))
def update_with_adamw(state, gradient, factors, start, stop):  # type: ignore[no-untyped-def]
    """Run `update_with_numpy` of `optimizer/sparse_adamw.py`, which describes the arguments."""
    params_N, exp_avg_N, exp_avg_sq_N = state
    dense_N, indices_K, values_K, shares_K = gradient
    clip, beta1, rest1, beta2, rest2, root_scale, eps, shrink, rate = factors
    zero = float32(0.0)
    grad_T = np.zeros(_UPDATE_TILE, np.float32)
    overdue_T = np.zeros(_UPDATE_TILE, np.float32)
    entry = uint64(_bisect(indices_K, 0, len(indices_K), start))
    for first in range(start, stop, _UPDATE_TILE):
        length = uint64(min(_UPDATE_TILE, stop - first))
        if len(dense_N):
            for i in range(length):
                grad_T[i] = dense_N[uint64(first) + i] * clip
        while entry < uint64(len(indices_K)):
            offset = uint64(indices_K[entry] - first)
            if offset >= length:
                break
            grad_T[offset] = values_K[entry] * clip
            if len(shares_K):
                overdue_T[offset] = shares_K[entry] * grad_T[offset]
            entry += uint64(1)

        for i in range(length):
            at = uint64(first) + i
            grad = grad_T[i]
            overdue = overdue_T[i]
            mean = (exp_avg_N[at] + overdue) * beta1 + grad * rest1
            square = exp_avg_sq_N[at] * beta2 + grad * rest2 * grad
            direction = mean / (np.sqrt(square) * root_scale + eps)
            params_N[at] = params_N[at] * shrink - direction * rate
            mean -= overdue
            exp_avg_N[at] = zero if abs(mean) < _MIN_NORMAL else mean
            exp_avg_sq_N[at] = zero if square < _MIN_NORMAL else square
            grad_T[i] = zero
            overdue_T[i] = zero
