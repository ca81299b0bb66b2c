"""numba kernels that apply top-k's sums, for sparse vectors, factored matrices and sparse AdamW.

They are compiled without `fastmath`, because all ranks must get bitwise identical weights. Unsigned
indices spare numba its test for negative ones, which would keep a loop from being vectorized.
"""

from __future__ import annotations

import numpy as np
from numba import float32, float64, int64, types, uint64, void

from hpctrain.compress.kernel_cache import inlined, kernel
from hpctrain.compress.topk.select_numba import FLOATS, INTEGERS, prefetch

_UPDATE_TILE = 512
"""The number of elements that are made dense at a time, in the first-level cache."""
_PRODUCT_TILE = 2048
_ENTRIES_AHEAD = 32
_MIN_NORMAL = np.finfo(np.float32).tiny


@kernel(void(FLOATS, INTEGERS, FLOATS, float32, int64, int64))
def add_in_range(vector_N, indices_K, values_K, sign, start, stop):  # type: ignore[no-untyped-def]
    """Add `sign` times those entries to the vector whose indices lie in [start, stop)."""
    for entry in range(len(indices_K)):
        index = indices_K[entry]
        if not 0 <= index < len(vector_N):
            raise IndexError("an index of a sparse message lies outside the vector")
        if start <= index < stop:
            prefetch(vector_N, indices_K[uint64(min(entry + _ENTRIES_AHEAD, len(indices_K) - 1))])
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


@inlined
def _merge_pair(keys, merged, first, middle, last):  # type: ignore[no-untyped-def]
    """Merge the ascending keys [first, middle) and [middle, last), without a branch to predict."""
    left = first
    right = middle
    while left < middle and right < last:
        takes_right = uint64(keys[right] < keys[left])
        merged[left + right - middle] = min(keys[left], keys[right])
        right += takes_right
        left += uint64(1) - takes_right
    for rest in range(left, middle):
        merged[rest + right - middle] = keys[rest]
    for rest in range(right, last):
        merged[rest] = keys[rest]


@kernel(types.Tuple((INTEGERS, FLOATS))(INTEGERS, FLOATS, INTEGERS, int64, int64))
def merge_runs(indices_K, values_K, edges, start, stop):  # type: ignore[no-untyped-def]
    """Return the indices and values of the non-zero sums of the entries in [start, stop).

    The indices ascend within each run of entries [edges[m], edges[m + 1]).
    """
    n_runs = len(edges) - 1
    firsts_M = np.empty(n_runs, np.uint64)
    cuts = np.zeros(n_runs + 1, np.uint64)
    for run in range(n_runs):
        first = _bisect(indices_K, edges[run], edges[run + 1], start)
        firsts_M[run] = first
        cuts[run + 1] = cuts[run] + uint64(_bisect(indices_K, first, edges[run + 1], stop) - first)

    # A key holds an index above its entry's number, so equal indices keep the senders' order.
    keys = np.empty(cuts[n_runs], np.uint64)
    for run in range(n_runs):
        for i in range(cuts[run + 1] - cuts[run]):
            entry = firsts_M[run] + i
            keys[cuts[run] + i] = (uint64(indices_K[entry]) << uint64(32)) | entry
    spare = np.empty(len(keys), np.uint64)
    width = 1
    while width < n_runs:
        for run in range(0, n_runs, 2 * width):
            middle = cuts[min(run + width, n_runs)]
            _merge_pair(keys, spare, cuts[run], middle, cuts[min(run + 2 * width, n_runs)])
        keys, spare = spare, keys
        width *= 2

    merged_indices = np.empty(len(keys), np.int64)
    merged_values = np.empty(len(keys), np.float32)
    count = uint64(0)
    total = float32(0.0)
    for at in range(len(keys)):
        index = keys[at] >> uint64(32)
        total += values_K[keys[at] & uint64(0xFFFFFFFF)]
        if at + 1 == len(keys) or keys[at + 1] >> uint64(32) != index:
            merged_indices[count] = index
            merged_values[count] = total
            count += uint64(total != 0.0)
            total = float32(0.0)
    return merged_indices[:count], merged_values[:count]


@kernel(void(INTEGERS, FLOATS, INTEGERS, float64[::1], float64[::1]))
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


_FACTOR = float32[:, ::1]


@inlined
def _add_product(out_N, left_JR, right_JC, start):  # type: ignore[no-untyped-def]
    """Add the elements of the factors' product from `start` on, four terms in each pass."""
    n_terms, width = right_JC.shape
    done = 0
    while done < len(out_N):
        row, column = divmod(start + done, width)
        length = min(width - column, len(out_N) - done)
        for j in range(0, n_terms, 4):
            first, second = left_JR[j, row], left_JR[j + 1, row]
            if j + 2 == n_terms:  # an odd rank leaves two terms
                for i in range(uint64(length)):
                    at, c = uint64(done) + i, uint64(column) + i
                    out_N[at] = out_N[at] + first * right_JC[j, c] + second * right_JC[j + 1, c]
                break
            third, fourth = left_JR[j + 2, row], left_JR[j + 3, row]
            for i in range(uint64(length)):
                at, c = uint64(done) + i, uint64(column) + i
                total = out_N[at] + first * right_JC[j, c] + second * right_JC[j + 1, c]
                out_N[at] = total + third * right_JC[j + 2, c] + fourth * right_JC[j + 3, c]
        done += length


@kernel(void(FLOATS, FLOATS, _FACTOR, _FACTOR, int64), allocates=False)
def add_product(source_N, out_N, left_JR, right_JC, start):  # type: ignore[no-untyped-def]
    """Run `add_product_with_numpy` of `factored_matrix.py`."""
    for first in range(0, len(out_N), _PRODUCT_TILE):
        tile_T = out_N[first : first + _PRODUCT_TILE]
        if source_N.ctypes.data != out_N.ctypes.data:
            for i in range(uint64(len(tile_T))):
                tile_T[i] = source_N[uint64(first) + i]
        _add_product(tile_T, left_JR, right_JC, start + first)


@kernel(FLOATS(INTEGERS, _FACTOR, _FACTOR))
def take_from_product(indices_K, left_JR, right_JC):  # type: ignore[no-untyped-def]
    """Return the elements of the factors' product at ascending indices."""
    width = right_JC.shape[1]
    values_K = np.empty(len(indices_K), np.float32)
    row = 0
    for entry in range(len(indices_K)):
        while indices_K[entry] >= (row + 1) * width:
            row += 1
        column = uint64(indices_K[entry] - row * width)
        total = float32(0.0)
        for j in range(uint64(len(left_JR))):
            total += left_JR[j, uint64(row)] * right_JC[j, column]
        values_K[entry] = total
    return values_K


_STATE = types.UniTuple(FLOATS, 3)
_GRADIENT = types.Tuple((FLOATS, INTEGERS, FLOATS, FLOATS, _FACTOR, _FACTOR))


@kernel(void(_STATE, _GRADIENT, FLOATS, int64, int64))
def update_with_adamw(state, gradient, factors, start, stop):  # type: ignore[no-untyped-def]
    """Run `update_with_numpy` of `optimizer/sparse_adamw.py`, which describes the arguments."""
    params_N, exp_avg_N, exp_avg_sq_N = state
    dense_N, indices_K, values_K, shares_K, left_JR, right_JC = gradient
    clip, beta1, rest1, beta2, rest2, root_scale, eps, shrink, rate = factors
    zero = float32(0.0)
    grad_T = np.zeros(_UPDATE_TILE, np.float32)
    shares_T = np.zeros(_UPDATE_TILE, np.float32)
    entry = uint64(_bisect(indices_K, 0, len(indices_K), start))
    for first in range(start, stop, _UPDATE_TILE):
        length = uint64(min(_UPDATE_TILE, stop - first))
        if len(dense_N):
            for i in range(length):
                grad_T[i] = dense_N[uint64(first) + i]
        while entry < uint64(len(indices_K)):
            offset = uint64(indices_K[entry] - first)
            if offset >= length:
                break
            grad_T[offset] = values_K[entry]
            if len(shares_K):
                shares_T[offset] = shares_K[entry]
            entry += uint64(1)
        if len(left_JR):
            _add_product(grad_T[:length], left_JR, right_JC, first)

        for i in range(length):
            at = uint64(first) + i
            grad = grad_T[i] * clip
            overdue = shares_T[i] * grad
            mean = (exp_avg_N[at] + overdue) * beta1 + grad * rest1
            square = exp_avg_sq_N[at] * beta2 + grad * rest2 * grad
            direction = mean / (np.sqrt(square) * root_scale + eps)
            params_N[at] = params_N[at] * shrink - direction * rate
            mean -= overdue
            exp_avg_N[at] = zero if abs(mean) < _MIN_NORMAL else mean
            exp_avg_sq_N[at] = zero if square < _MIN_NORMAL else square
            grad_T[i] = zero
            shares_T[i] = zero
