"""The reference's top-k selection has static shapes and selects what the CPU's does."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.compress.topk.select import TopkSelector
from hpctrain.compress.topk.select_rows import select_topk_in_rows


def heavy_tailed(n: int, seed: int = 0) -> torch.Tensor:
    rng = np.random.default_rng(seed)
    values = rng.standard_normal(n) * np.exp(rng.standard_normal(n))
    return torch.from_numpy(values.astype(np.float32))


@pytest.mark.parametrize("n", [1, 2, 100, 10_000, 300_000])
@pytest.mark.parametrize("density", [0.001, 0.01, 0.3, 1.0])
@pytest.mark.parametrize("ties", [False, True])
def test_the_selection_equals_the_exact_top_k(n, density, ties):
    x_N = heavy_tailed(n).round() if ties else heavy_tailed(n)
    k = int(np.ceil(density * n))
    row = select_topk_in_rows(x_N[None], k)
    expected = TopkSelector(n, kernel="numpy").select_topk(x_N.numpy(), k)
    assert row.indices_MC.shape == (1, k)
    np.testing.assert_array_equal(row.indices_MC[row.valid_MC].numpy(), expected.indices_K)
    np.testing.assert_array_equal(row.values_MC[row.valid_MC].numpy(), expected.values_K)


def test_fewer_non_zeros_than_k_are_filled_up_with_zeros():
    x_N = torch.zeros(100_000)
    x_N[[5, 77_777]] = torch.tensor([1.0, -2.0])
    row = select_topk_in_rows(x_N[None], 100)
    assert row.valid_MC.tolist() == [[True] * 2 + [False] * 98]
    sent = torch.zeros(100_000).index_add_(0, row.indices_MC[0], row.values_MC[0])
    torch.testing.assert_close(sent, x_N)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_is_selected(value):
    x_N = heavy_tailed(100_000)
    x_N[12_345] = value
    assert not select_topk_in_rows(x_N[None], 50).values_MC.isfinite().all()
