"""Density tuning and warm-up: formulas against brute force, optima, samples and edge cases."""

import itertools

import numpy as np
import pytest
from pydantic import ValidationError

from hpctrain.exchange import Topk
from hpctrain.exchange.config import Tuned
from hpctrain.exchange.topk.density_schedule import DensityWarmup
from hpctrain.research.exchange.density_cost_model import (
    BitsCostModel,
    PacketCostModel,
    StepTimeCostModel,
    best_topk_count,
    guaranteed_loss_decrease,
    payload_bits,
)
from hpctrain.research.exchange.density_tuner import DensityTuner, build_cost_model

COMPRESSORS = ["top", "sign", "stochastic"]


def test_a_density_is_rounded_up_to_whole_entries():
    counts = [Topk(density=density).count(100, density) for density in (1e-9, 0.07, 0.071, 1.0)]
    assert counts == [1, 7, 8, 100]


def heavy_tailed(n, seed=0):
    return np.abs(np.random.default_rng(seed).standard_t(3, n)).astype(np.float32)


def curve(compressor, magnitudes):
    ordered = np.sort(magnitudes)[::-1]
    return guaranteed_loss_decrease(compressor, ordered, np.arange(1.0, len(ordered) + 1))


def decrease(g, step):
    """Return a step's decrease of f(x) = ||x||^2 / 2 (L = 1) at x = g, relative to f(g)."""
    return (g @ g - (g - step) @ (g - step)) / (g @ g)


def test_the_topk_gain_is_the_loss_decrease_along_the_best_subset():
    g = np.random.default_rng(1).normal(size=8)
    for count, actual in enumerate(curve("top", np.abs(g)), start=1):
        subsets = itertools.combinations(range(8), count)
        masks = [np.isin(np.arange(8), subset) for subset in subsets]
        assert actual == pytest.approx(max(decrease(g, np.where(k, g, 0.0)) for k in masks))


@pytest.mark.slow
def test_the_sign_gain_is_the_loss_decrease_of_the_best_step_along_the_signs():
    g = np.random.default_rng(2).normal(size=40)
    order = np.argsort(-np.abs(g))
    for count, actual in enumerate(curve("sign", np.abs(g)), start=1):
        q = np.zeros(40)
        q[order[:count]] = np.sign(g[order[:count]])
        scales = np.linspace(0.2, 3.0, 2801)
        assert actual == pytest.approx(max(decrease(g, s * q) for s in scales), abs=1e-6)


def water_filling(g, count):
    """Find the probabilities that sum to `count` by bisection on lambda."""
    low, high = 0.0, count / g[g > 0].min() + 1.0
    for _ in range(200):
        middle = (low + high) / 2
        if np.minimum(1.0, middle * g).sum() < count:
            low = middle
        else:
            high = middle
    return np.minimum(1.0, high * g)


def test_the_stochastic_gain_matches_probabilities_found_by_bisection():
    g = np.sort(heavy_tailed(60, seed=3))[::-1].astype(np.float64)
    counts = np.array([0.3, 1.0, 2.5, 7.0, 20.0, 59.0, 60.0])
    for count, actual in zip(
        counts, guaranteed_loss_decrease("stochastic", g, counts), strict=True
    ):
        chances = water_filling(g, count)
        assert chances.sum() == pytest.approx(count)
        assert actual == pytest.approx((g @ g) / (g * g / chances).sum())


def test_the_sampling_probabilities_are_optimal_for_their_expected_count():
    rng = np.random.default_rng(4)
    g = np.sort(heavy_tailed(30, seed=5))[::-1].astype(np.float64)
    best = guaranteed_loss_decrease("stochastic", g, np.array([6.0]))[0]
    for _ in range(300):
        chances = np.clip(water_filling(g, 6.0) * np.exp(rng.normal(0, 0.3, 30)), 1e-6, 1.0)
        chances *= 6.0 / chances.sum()
        if chances.max() <= 1.0:
            assert (g @ g) / (g * g / chances).sum() <= best


def test_the_stochastic_gain_is_linear_until_saturation_and_at_most_that_of_topk():
    g = heavy_tailed(2000)
    linear = np.arange(1.0, 2001) * (g @ g.astype(np.float64)) / g.sum(dtype=np.float64) ** 2
    omega = curve("stochastic", g)
    unsaturated = int(g.sum() / g.max())
    assert omega[:unsaturated] == pytest.approx(linear[:unsaturated], rel=1e-5)
    assert np.all(omega <= curve("top", g) + 1e-12)
    assert omega[-1] == pytest.approx(1.0)


def test_the_topk_gain_is_concave_and_at_least_the_density():
    alpha = curve("top", heavy_tailed(2000))
    assert np.all(np.diff(alpha, n=2) <= 1e-12)
    assert np.all(alpha >= np.arange(1, 2001) / 2000 - 1e-12)


@pytest.mark.parametrize("seed", range(5))
def test_the_sign_gain_peaks_where_the_next_magnitude_is_half_the_mean(seed):
    g = np.sort(heavy_tailed(5000, seed))[::-1]
    peak = int(np.argmax(curve("sign", g)))
    assert g[peak + 1] / g[: peak + 1].mean() == pytest.approx(0.5, abs=0.02)


def test_the_higher_of_two_maxima_of_the_sign_gain_is_found():
    for n_ones, best in ((50, 1), (1000, 1001)):
        g = np.array([10.0] + [1.0] * n_ones)
        beta = curve("sign", g)
        assert beta[0] > beta[1] < beta[-1]
        assert best_topk_count(g, len(g), "sign", BitsCostModel(0.0, 1.0)) == best


@pytest.mark.parametrize("compressor", COMPRESSORS)
@pytest.mark.parametrize(
    "cost",
    [
        BitsCostModel(1.0, 512.0),
        PacketCostModel(4608.0, 512.0, 4096),
        StepTimeCostModel(2e-4, 1e-8, compute_s=1e-3),
    ],
)
def test_the_best_count_matches_a_brute_force_search(compressor, cost):
    g = heavy_tailed(700)
    counts = np.arange(1.0, 701)
    bits = payload_bits(compressor, counts, 700)
    ratio = curve(compressor, g) / cost.cost(bits)
    assert best_topk_count(g, 700, compressor, cost) == 1 + int(np.argmax(ratio))
    clamped = best_topk_count(g, 700, compressor, cost, 3, 5)
    assert clamped == 3 + int(np.argmax(ratio[2:5]))


def test_without_a_fixed_cost_one_entry_is_best_and_the_count_grows_with_it():
    g = heavy_tailed(2000)
    actual = [
        best_topk_count(g, 2000, "top", BitsCostModel(1.0, c0)) for c0 in (0.0, 1e2, 1e4, 1e6, 1e12)
    ]
    assert actual[0] == 1
    assert actual == sorted(set(actual))
    assert actual[-1] == 2000


def test_the_packet_cost_model_chooses_counts_that_fill_whole_packets():
    g = heavy_tailed(20_000)
    in_packet = 4096 // (15 + 32)
    assert best_topk_count(g, 20_000, "top", PacketCostModel(4608.0, 0.0, 4096)) == in_packet
    for c0 in (1e4, 1e5, 1e6):
        count = best_topk_count(g, 20_000, "top", PacketCostModel(4608.0, c0, 4096))
        packets = -(-count * 47 // 4096)
        assert packets > 1
        assert count == packets * 4096 // 47


def test_payload_bits_match_known_values_for_each_compressor():
    counts = np.array([1.0, 100.0])
    assert payload_bits("top", counts, 300).tolist() == [41.0, 4100.0]
    assert payload_bits("stochastic", counts, 1 << 20).tolist() == [52.0, 5200.0]
    assert payload_bits("sign", counts, 300).tolist() == [42.0, 1032.0]
    assert payload_bits("top", counts, 300, index_bits=16, value_bits=16).tolist() == [32, 3200]
    assert payload_bits("top", np.array([1.0]), 1).tolist() == [32.0]


@pytest.mark.slow
@pytest.mark.parametrize("compressor", COMPRESSORS)
@pytest.mark.parametrize("c0", [1e5, 1e7])
def test_a_count_chosen_from_a_sample_is_within_10_percent_of_the_best_gain(compressor, c0):
    n = 1_000_000
    g = heavy_tailed(n)
    cost = BitsCostModel(1.0, c0)
    counts = np.arange(1.0, n + 1)
    ratio = curve(compressor, g) / cost.cost(payload_bits(compressor, counts, n))
    for stride in (1, 64, 257):
        count = best_topk_count(g[stride // 2 :: stride], n, compressor, cost)
        assert ratio[count - 1] >= 0.9 * ratio.max()


def test_a_sample_of_a_large_vector_fills_packets_too():
    n = 10_000_000
    cost = PacketCostModel(8e6 + 512, 1e7, 8_000_000)
    count = best_topk_count(heavy_tailed(n // 199), n, "top", cost)
    per_packet = 8_000_000 / (24 + 32)
    assert count == int(per_packet * -(-count // per_packet))


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_the_best_count_is_valid_for_empty_zero_and_non_finite_gradients(compressor):
    cost = BitsCostModel(1.0, 1e9)
    none = np.zeros(0, np.float32)
    assert best_topk_count(none, 0, compressor, cost) == 0
    assert best_topk_count(np.ones(1, np.float32), 1, compressor, cost) == 1
    assert best_topk_count(np.zeros(1, np.float32), 1, compressor, cost) == 1
    assert best_topk_count(np.zeros(50, np.float32), 50, compressor, cost) == 1
    assert best_topk_count(np.zeros(50, np.float32), 50, compressor, cost, lowest=7) == 7
    assert best_topk_count(np.ones(50, np.float32), 50, compressor, cost) == 50
    assert best_topk_count(np.ones(50, np.float32), 50, compressor, cost, 60, 70) == 50
    sparse = np.zeros(50, np.float32)
    sparse[[3, 30]] = [2e-30, 1e-30]
    assert best_topk_count(sparse, 50, compressor, cost) == 2
    for bad in (np.nan, np.inf):
        sparse[7] = bad
        assert best_topk_count(sparse, 50, compressor, cost, lowest=2) == 2


def test_the_smallest_count_wins_a_tie():
    assert best_topk_count(np.ones(64), 64, "top", BitsCostModel(1.0, 0.0)) == 1
    assert best_topk_count(np.array([1.0, 0, 0, 0]), 4, "top", PacketCostModel(1.0, 0.0, 4096)) == 1


def test_the_tuned_density_stays_within_its_bounds():
    g = heavy_tailed(10_000)
    dear = DensityTuner(BitsCostModel(1.0, 1e12), lowest=0.001, highest=0.05)
    cheap = DensityTuner(BitsCostModel(1.0, 0.0), lowest=0.001, highest=0.05)
    assert dear.propose_topk_count(g, 10_000) == 500
    assert cheap.propose_topk_count(g, 10_000) == 10
    assert cheap.propose_topk_count(g[:3], 3) == 1
    between = DensityTuner(BitsCostModel(1.0, 4096.0), 0.001, 0.05)
    assert between.propose_topk_count(g, 10_000) == best_topk_count(
        g, 10_000, "top", BitsCostModel(1.0, 4096.0)
    )


def test_the_tuning_settings_select_the_cost_model_and_refuse_reversed_bounds():
    seconds = StepTimeCostModel(1e-4, 1e-8)
    assert build_cost_model(Tuned(), seconds) is seconds
    assert build_cost_model(Tuned(cost="bits"), seconds) == BitsCostModel(1.0, 512.0)
    assert build_cost_model(Tuned(cost="packets"), seconds) == PacketCostModel(4608.0, 512.0, 4096)
    with pytest.raises(ValidationError, match="above highest"):
        Tuned(lowest=0.2, highest=0.1)


def test_a_slower_network_sends_less():
    g = heavy_tailed(10_000)
    actual = [
        best_topk_count(g, 10_000, "top", StepTimeCostModel(1e-4, per_bit, compute_s=1e-3))
        for per_bit in (1e-6, 1e-8, 1e-10)
    ]
    assert actual == sorted(set(actual))


def test_warmup_divides_the_density_by_four_at_each_stage():
    warmup = DensityWarmup(target=0.001, steps=8, volume=lambda density: 1.5 * density)
    actual = [warmup.density_at_step(step) for step in range(10)]
    assert actual == [0.25] * 2 + [0.0625] * 2 + [0.015625] * 2 + [0.00390625] * 2 + [0.001] * 2


def test_warmup_runs_dense_where_sparse_would_send_more():
    warmup = DensityWarmup(target=0.01, steps=6, volume=lambda density: 32 * density)
    actual = [warmup.density_at_step(step) for step in range(7)]
    assert actual == [1.0] * 4 + [0.015625] * 2 + [0.01]


def test_warmup_is_skipped_without_steps_and_refused_at_a_high_target_density():
    assert DensityWarmup(0.25, 0, lambda density: density).density_at_step(0) == 0.25
    with pytest.raises(ValidationError, match="warmup_steps = 5 starts at 25%"):
        Topk(density=0.25, warmup_steps=5)
