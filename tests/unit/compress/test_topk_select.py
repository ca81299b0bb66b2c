"""Top-k selection is exact for every kind of vector, and detects every inf and NaN."""

from __future__ import annotations

import sys

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from hpctrain.compress.topk.select import BLOCK_ELEMENTS, TopkSelector
from hpctrain.errors import ConfigError

KERNELS = ["numpy", "numba"]


def expected(x_N: np.ndarray, k: int) -> np.ndarray:
    """Positions of the top k by a stable sort: the first among equals."""
    order = np.argsort(-np.abs(x_N), kind="stable")[:k]
    return np.sort(order[x_N[order] != 0])


def heavy_tailed(n: int, seed: int = 0) -> np.ndarray:
    rng = np.random.default_rng(seed)
    return (rng.standard_normal(n) * np.exp(rng.standard_normal(n))).astype(np.float32)


@pytest.mark.slow
@pytest.mark.parametrize(
    "n", [0, 1, 2, 100, BLOCK_ELEMENTS - 1, BLOCK_ELEMENTS, BLOCK_ELEMENTS + 1, 300_000]
)
@pytest.mark.parametrize("density", [0.0, 0.001, 0.01, 0.3, 1.0])
@pytest.mark.parametrize("kernel", KERNELS)
def test_the_selection_is_the_exact_top_k(n, density, kernel):
    x_N = heavy_tailed(n)
    k = int(np.ceil(density * n))
    picked = TopkSelector(n, kernel=kernel).select_topk(x_N, k)
    np.testing.assert_array_equal(picked.indices_K, expected(x_N, k))
    np.testing.assert_array_equal(picked.values_K, x_N[picked.indices_K])
    assert picked.indices_K.dtype == np.uint32
    assert picked.finite


@pytest.mark.slow
@pytest.mark.parametrize("kernel", KERNELS)
@settings(deadline=None, max_examples=200)
@given(
    x_N=arrays.arrays(
        np.float32,
        st.integers(0, 400),
        elements=st.sampled_from([0.0, -0.0, 1.0, -1.0, 2.0, 1e-40]),
    ),
    k=st.integers(0, 401),
    block=st.sampled_from([1, 7, 64]),
)
def test_the_selection_is_exact_with_ties_and_zeros(kernel, x_N, k, block):
    picked = TopkSelector(len(x_N), block, kernel).select_topk(x_N, k)
    np.testing.assert_array_equal(picked.indices_K, expected(x_N, k))


@pytest.mark.slow
def test_every_step_of_a_drifting_stream_has_exactly_k_entries():
    n, k = 50_000, 500
    rng = np.random.default_rng(3)
    selector = TopkSelector(n)
    residual_N = np.zeros(n, np.float32)
    for step in range(300):
        scale = np.exp(np.sin(step / 20) * 4) * np.exp(rng.standard_normal(n))
        residual_N += (rng.standard_normal(n) * scale).astype(np.float32)
        picked = selector.select_topk(residual_N, k)
        assert len(picked.indices_K) == k
        residual_N[picked.indices_K] = 0.0


def test_entries_that_the_threshold_sample_misses_are_still_selected():
    n = 1_000_000
    x_N = np.zeros(n, np.float32)
    x_N[17::1000] = 1.0
    picked = TopkSelector(n).select_topk(x_N, 900)
    np.testing.assert_array_equal(picked.indices_K, np.arange(17, n, 1000)[:900])


def test_blocks_are_prepared_once_in_order_even_when_the_threshold_is_missed():
    n = 200_000
    x_N = np.zeros(n, np.float32)
    source_N = heavy_tailed(n)
    prepared = []

    class MisleadingSample:
        def compute(self, region, out=None):
            if out is None:
                return np.full(len(source_N[region]), 1e3, np.float32)
            prepared.append((region.start, region.stop))
            out += source_N[region]
            return out

    picked = TopkSelector(n).select_topk(x_N, 100, terms=MisleadingSample())
    np.testing.assert_array_equal(x_N, source_N)
    np.testing.assert_array_equal(picked.indices_K, expected(source_N, 100))
    assert prepared == [(a, min(a + BLOCK_ELEMENTS, n)) for a in range(0, n, BLOCK_ELEMENTS)]


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("at", [0, 12_345, 99_999])
@pytest.mark.parametrize("kernel", KERNELS)
def test_one_value_that_is_not_finite_is_seen(value, at, kernel):
    x_N = heavy_tailed(100_000)
    x_N[at] = value
    selector = TopkSelector(len(x_N), kernel=kernel)
    assert not selector.select_topk(x_N, 50).finite
    assert not selector.select_topk(np.full(1000, value, np.float32), 50).finite
    assert not selector.select_topk(x_N, 0).finite
    assert not selector.select_topk(x_N, len(x_N)).finite


@given(
    x_B=arrays.arrays(np.float32, st.integers(0, 70), elements=st.floats(width=32)),
    threshold=st.floats(0.0, 1e30),
)
def test_numba_and_numpy_find_the_same_elements_above_a_threshold(x_B, threshold):
    first, second = (
        TopkSelector(70, kernel=kernel)._find_above_threshold(x_B, threshold).indices_K
        for kernel in ("numpy", "numba")
    )
    np.testing.assert_array_equal(first, second)


def test_the_numba_scan_refuses_a_block_that_it_cannot_take():
    selector = TopkSelector(64, kernel="numba")
    for block in (np.zeros(64), np.zeros(128, np.float32)[::2]):
        with pytest.raises(TypeError, match="No matching definition"):
            selector.select_topk(block, 1)


def test_small_vectors_use_numpy_by_default():
    assert (TopkSelector(1000).kernel, TopkSelector(1 << 20).kernel) == ("numpy", "numba")
    assert TopkSelector(1000, kernel="numba").kernel == "numba"


def test_requesting_numba_fails_if_it_is_not_installed(monkeypatch):
    monkeypatch.setitem(sys.modules, "numba", None)
    assert TopkSelector(1 << 30).kernel == TopkSelector(1 << 30, kernel="numpy").kernel == "numpy"
    with pytest.raises(ConfigError, match="numba is not installed here"):
        TopkSelector(10, kernel="numba")


def test_indices_that_do_not_fit_are_refused():
    with pytest.raises(ValueError, match="uint32"):
        TopkSelector(1 << 32)
