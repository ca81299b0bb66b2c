"""Top-k selection by chunk, compared with a stable sort of each chunk."""

import math

import numpy as np
import pytest

from hpctrain.research.sync.by_chunk import count_chunked_topk, select_topk_by_chunk


def by_sorting(x_N, chunk, density):
    indices = []
    for start in range(0, len(x_N), chunk):
        part = x_N[start : start + chunk]
        largest = np.argsort(-abs(part), kind="stable")[: math.ceil(density * len(part))]
        indices += [start + index for index in sorted(largest) if part[index]]
    return indices


@pytest.mark.slow
@pytest.mark.parametrize("ties", [False, True])
@pytest.mark.parametrize("density", [1 / 64, 0.3, 1.0])
@pytest.mark.parametrize(
    ("n", "chunk"), [(0, 4), (3, 8), (64, 64), (50, 1), (1001, 10), (150_000, 4096)]
)
def test_each_chunk_gives_its_largest_non_zero_elements(n, chunk, density, ties):
    x_N = np.random.default_rng(n).standard_normal(n, np.float32)
    x_N = x_N.round() if ties else x_N
    picked = select_topk_by_chunk(x_N, chunk, density)
    assert picked.indices_K.tolist() == by_sorting(x_N, chunk, density)
    assert picked.finite
    np.testing.assert_array_equal(picked.values_K, x_N[picked.indices_K])
    capacity = count_chunked_topk(n, chunk, density)
    assert len(picked.indices_K) <= capacity if ties else len(picked.indices_K) == capacity


@pytest.mark.parametrize("value", [math.nan, -math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("index", [0, 150, 204])
def test_a_non_finite_element_is_reported(value, index):
    x_N = np.full(205, 3e38, np.float32)
    x_N[index] = value
    assert not select_topk_by_chunk(x_N, 100, 0.01).finite
