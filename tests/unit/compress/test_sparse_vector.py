"""Top-k's received entries are applied as in NumPy, bitwise alike with any kernel and threads."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.compress import kernel_threads
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.noise import gradient_sketches

HEIGHT, WIDTH = 131, 77
N = HEIGHT * WIDTH


@pytest.fixture(params=[("numpy", 1), ("numba", 1), ("numba", 5)], ids=str)
def kernel(request, monkeypatch):
    name, threads = request.param
    monkeypatch.setattr(kernel_threads, "MIN_ELEMENTS_PER_THREAD", 1)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    return name


@pytest.mark.parametrize("order", [np.sort, np.asarray], ids=["ascending", "unordered"])
@pytest.mark.parametrize(("senders", "k"), [(1, 0), (1, 1), (2, 100), (40, 300), (3, N)])
def test_messages_are_summed_in_the_order_of_their_senders(kernel, senders, k, order):
    rng = np.random.default_rng(k)
    indices_MK = np.stack([order(rng.permutation(N)[:k]) for _ in range(senders)])
    values_MK = rng.standard_normal((senders, k), np.float32).round(1)  # some sums cancel
    expected_N = np.zeros(N, np.float32)
    for indices_K, values_K in zip(indices_MK, values_MK, strict=True):
        expected_N[indices_K] += values_K
    received = SparseVector(N, indices_MK.ravel(), values_MK.ravel(), kernel)

    weights_N = np.zeros(N, np.float32)
    received.add_to(weights_N, sign=-1)
    np.testing.assert_array_equal(weights_N, -expected_N)

    rows = received.coalesce().narrow(WIDTH, N - WIDTH)
    expected_RC = expected_N.reshape(HEIGHT, WIDTH)[1:-1]
    np.testing.assert_array_equal(rows.indices_K, np.flatnonzero(expected_RC))
    np.testing.assert_array_equal(rows.values_K, expected_RC[expected_RC != 0])

    counts_R, rows_R, columns_C = rows.sum_squares_as_matrix(WIDTH)
    squares_RC = np.square(expected_RC, dtype=np.float64)
    np.testing.assert_array_equal(counts_R, np.count_nonzero(expected_RC, axis=1))
    np.testing.assert_array_equal(rows_R, squares_RC.cumsum(1)[:, -1])
    np.testing.assert_array_equal(columns_C, squares_RC.cumsum(0)[-1])


def test_entries_that_do_not_fit_are_refused(kernel):
    outside = SparseVector(4, np.array([1, 4]), np.ones(2, np.float32), kernel)
    with pytest.raises(IndexError):
        outside.add_to(np.zeros(4, np.float32))
    with pytest.raises(IndexError):
        outside.coalesce()
    with pytest.raises(ValueError, match="2 indices but 1 values"):
        SparseVector(4, np.array([1, 2]), np.ones(1, np.float32), kernel)


@pytest.mark.usefixtures("kernel")
@pytest.mark.parametrize("sizes", [[], [0], [0, 9, 0], [1] * 7, [100, 1, 2, 30]])
def test_threads_share_items_of_any_size(sizes):
    items = list(range(len(sizes)))
    assert kernel_threads.map_over_items(str, items, sizes) == list(map(str, items))


def test_the_sketch_of_a_gradient_does_not_depend_on_the_kernel(kernel, monkeypatch):
    gradient_N = torch.randn(300_001)

    def sketch(*, with_numba):
        monkeypatch.setattr(gradient_sketches, "_can_use_numba", lambda _: with_numba)
        projection = gradient_sketches.GradientRandomProjection(seed=1)
        projection.add_gradient_slice(777, gradient_N)
        return projection.to_numpy()

    np.testing.assert_array_equal(sketch(with_numba=kernel == "numba"), sketch(with_numba=False))
