"""The goodput formulas, the policy's decisions, and a full run on a model problem."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.batch import Fixed, Goodput, StepTimes
from hpctrain.batch.scaling_efficiency import (
    calibrate_gradient_noise_scale,
    candidate_batch_sizes,
    compute_goodput,
    max_efficient_batch_size,
    optimal_batch_size,
)
from hpctrain.batch.step_time_model import StepTimeEstimator
from hpctrain.builders.batch import build_policy
from hpctrain.noise.noise_formatting import sample_efficiency
from tests.support.batch_inputs import (
    make_inputs,
    make_noise,
    make_times,
    one_size_times,
    restore_policy,
)

# What a batch is worth


@pytest.mark.parametrize(
    ("alpha", "b_s", "best"), [(32, 1001, 179), (256, 1001, 506), (512, 5001, 1600)]
)
def test_the_best_batch_has_the_largest_goodput(alpha, b_s, best):
    """Brute force over all batches; the closed form rounds to it."""
    line = StepTimes(float(alpha), 1.0)
    assert max(range(1, 4 * best), key=lambda batch: compute_goodput(batch, b_s, line)) == best
    assert round(optimal_batch_size(b_s, line)) == best


@given(st.floats(1.1, 1e6), st.floats(1e-2, 1e5), st.floats(0.01, 100.0))
def test_the_goodput_lost_by_missing_the_best_batch_size_is_bounded(b_s, b_half, c):
    line = make_times(b_half)
    best = optimal_batch_size(b_s, line)
    share = compute_goodput(c * best, b_s, line) / compute_goodput(best, b_s, line)
    assert share <= 1 + 1e-9
    if b_s > 100:
        assert share >= 4 * c / (1 + c) ** 2 - 0.02


@given(st.floats(1.0, 1e6), st.floats(1.0, 1e6))
def test_efficiency_is_adascales_gain_over_its_scale(batch, b_s):
    """r/S for base batch 1, with mu2 = 1, s2 = B_S - 1, S = batch."""
    s2, mu2 = b_s - 1.0, 1.0
    gain = (s2 + mu2) / (s2 / batch + mu2)
    assert sample_efficiency(b_s, batch) == pytest.approx(gain / batch)


@given(st.floats(1.0, 1e6), st.floats(0.01, 0.99))
def test_the_largest_efficient_batch_size_has_exactly_the_minimum_efficiency(b_s, floor):
    assert sample_efficiency(b_s, max_efficient_batch_size(b_s, floor)) == pytest.approx(floor)


def test_candidate_sizes_are_powers_of_two_of_the_start_within_the_bounds():
    assert candidate_batch_sizes(Goodput(batch_global=96, batch_max=1000)) == [96, 192, 384, 768]
    assert candidate_batch_sizes(Goodput(batch_global=96, batch_min=10, batch_max=96)) == [
        12,
        24,
        48,
        96,
    ]
    assert candidate_batch_sizes(Goodput(batch_global=5, batch_min=1, batch_max=10)) == [5, 10]


def test_calibration_scales_only_the_part_of_the_noise_scale_above_one():
    assert calibrate_gradient_noise_scale(101.0, 3.0) == 301.0
    assert calibrate_gradient_noise_scale(1.0, 50.0) == 1.0
    assert calibrate_gradient_noise_scale(math.inf, 2.0) == math.inf


# goodput


def wide(**keys):
    return Goodput(batch_global=128, batch_min=8, batch_max=4096, **keys)


def test_goodput_checks_at_once_at_the_first_resolved_estimate():
    policy = build_policy(wide())
    assert policy.decide(make_inputs(0)).reason == ""
    assert policy.decide(make_inputs(3, noise=make_noise(2000), times=None)).reason == ""
    assert (
        policy.decide(make_inputs(4, noise=make_noise(2000), times=make_times(500))).batch_global
        == 512
    )


def test_goodput_reports_which_measurement_is_missing():
    policy = build_policy(wide())
    assert policy.decide(make_inputs(10)).reason == "kept 128: the gradient noise is not known yet"
    decision = policy.decide(make_inputs(20, noise=make_noise(2000)))
    assert decision.reason == "kept 128: the times of a step are not known yet"
    assert decision.facts["b_s"] == 2000


def test_goodput_reaches_the_best_size_in_steps_of_four_and_two():
    policy = build_policy(wide())
    grown, b_s, line = [], 5001.0, make_times(800)
    for step in range(1, 100):
        decision = policy.decide(make_inputs(step, noise=make_noise(b_s), times=line))
        grown.append(decision.batch_global)
    assert sorted(set(grown)) == [512, 2048]  # B* = 2000
    assert grown.index(2048) == 5, "one cool-down"
    for step in range(100, 300):
        decision = policy.decide(make_inputs(step, noise=make_noise(41.0), times=make_times(10)))
        grown.append(decision.batch_global)
    assert grown[-1] in (16, 32)  # B* = 20


def test_goodput_may_grow_but_never_shrinks_on_a_lower_bound_of_the_noise_scale():
    policy = build_policy(wide())
    unresolved = {"noise": make_noise(None, low=600.0), "times": make_times(2000)}
    grown = policy.decide(make_inputs(10, **unresolved))
    assert grown.batch_global == 512
    assert "B_S is at least 600" in grown.reason
    assert grown.facts["b_s"] is None
    assert grown.facts["high"] is None
    weak = {"noise": make_noise(None, low=2.0), "times": make_times(10)}
    assert policy.decide(make_inputs(40, **weak)).batch_global == 512


def test_goodput_keeps_the_batch_size_if_the_guaranteed_gain_is_below_5_percent():
    policy = build_policy(wide())
    decision = policy.decide(
        make_inputs(5, noise=make_noise(700, low=150, high=5000), times=make_times(100))
    )
    assert decision.batch_global == 128
    assert decision.reason.startswith("kept 128: gain ")
    assert "is below 5 %" in decision.reason
    assert decision.facts["action"] == "keep"
    assert decision.facts["gain"] < 0.05


def test_goodput_grows_only_to_a_size_whose_guaranteed_gain_exceeds_5_percent():
    line = make_times(1000)
    estimate = make_noise(4000, low=150, high=9000)
    decision = build_policy(wide(efficiency_floor=0.1)).decide(
        make_inputs(5, noise=estimate, times=line)
    )
    assert decision.batch_global == 512 or decision.batch_global == 256
    gain = compute_goodput(decision.batch_global, 150, line) / compute_goodput(128, 150, line) - 1
    assert decision.facts["gain"] == pytest.approx(gain)
    assert gain > 0.05


def test_goodput_does_not_grow_if_a_step_has_no_fixed_cost():
    """The diversity would allow a larger batch, but that would only waste samples."""
    policy = build_policy(wide())
    decision = policy.decide(make_inputs(5, noise=make_noise(1e5), times=make_times(0.01)))
    assert decision.batch_global == 128
    assert decision.facts["b_star"] < 128


def test_goodput_shrinks_below_the_efficiency_floor_whatever_the_gain():
    policy = build_policy(wide(efficiency_floor=0.8))
    decision = policy.decide(make_inputs(5, noise=make_noise(100), times=make_times(1e6)))
    assert decision.batch_global == 64
    assert "less than 80 %" in decision.reason


@pytest.mark.parametrize("cool_down", [5, 10, 20])
def test_goodput_tries_a_doubled_batch_once_if_only_one_size_was_timed(cool_down):
    policy, estimate = build_policy(wide(cool_down_steps=cool_down)), make_noise(1000)
    trial = policy.decide(make_inputs(10, noise=estimate, times=one_size_times(20)))
    assert (trial.batch_global, trial.facts["action"]) == (256, "trial")
    assert trial.reason.startswith("128 -> 256: a trial")
    for step in range(15, 10 + cool_down, 5):
        assert (
            policy.decide(make_inputs(step, noise=estimate, times=make_times(20))).batch_global
            == 256
        )
    back = policy.decide(make_inputs(30, noise=estimate, times=make_times(20)))
    assert (back.batch_global, back.facts["action"]) == (128, "shrink")
    assert back.reason.startswith("256 -> 128: no nearby batch size is better")
    assert (
        policy.decide(make_inputs(60, noise=estimate, times=one_size_times(20))).batch_global == 128
    )


def test_goodput_grows_further_after_a_successful_trial():
    policy, estimate = build_policy(wide()), make_noise(5001)
    policy.decide(make_inputs(10, noise=estimate, times=one_size_times(2)))
    assert (
        policy.decide(make_inputs(30, noise=estimate, times=make_times(800))).batch_global == 512
    )  # 4 x 128


def test_goodput_skips_the_trial_if_growth_is_certain_or_a_limit_forbids_it():
    grown = build_policy(wide()).decide(
        make_inputs(10, noise=make_noise(5001), times=one_size_times(800))
    )
    assert (grown.batch_global, grown.facts["action"]) == (512, "grow")
    narrow = build_policy(Goodput(batch_global=128, batch_max=255))
    assert (
        narrow.decide(make_inputs(10, noise=make_noise(1000), times=one_size_times(2))).batch_global
        == 128
    )
    decision = build_policy(wide(efficiency_floor=0.9))
    assert (
        decision.decide(
            make_inputs(10, noise=make_noise(1000), times=one_size_times(2))
        ).batch_global
        == 128
    )


def test_goodput_finds_a_fixed_cost_that_timing_one_batch_size_hides():
    """A pass has the fixed cost of 400 samples. The noise grows after a resume."""
    table = Goodput(batch_global=32, batch_max=4096)
    policy, fit = build_policy(table), StepTimeEstimator()
    for step in range(300):
        if step == 50:
            policy, fit = restore_policy(table, policy), StepTimeEstimator()
        known = (
            {"noise": make_noise(10 if step < 100 else 1001), "times": fit.step_times}
            if step > 8
            else {}
        )
        batch = policy.decide(make_inputs(step, ranks=4 if step < 50 else 8, **known)).batch_global
        fit.record_step_time(batch, 0.001 + 0.04 + 1e-4 * batch, 0.04 + 1e-4 * batch)
    assert batch in (512, 1024)  # B* = 640


def test_goodput_reports_which_limit_caps_the_batch_size():
    def cap(b_s, b_half, **keys):
        facts = (
            build_policy(wide(**keys))
            .decide(make_inputs(5, noise=make_noise(b_s), times=make_times(b_half)))
            .facts
        )
        return facts["cap"]

    assert cap(5001, 800) == "4 times"
    assert cap(31, 5000) == "efficiency_floor"
    assert cap(1e6, 1e6) == "4 times"
    assert cap(501, 32) is None
    assert cap(3.0, 2.0, efficiency_floor=0.01) == "half"
    largest = build_policy(Goodput(batch_global=128, batch_max=256))
    decision = largest.decide(make_inputs(5, noise=make_noise(5001), times=make_times(800)))
    assert (decision.batch_global, decision.facts["cap"]) == (256, "batch_max")


def test_the_best_batch_size_scales_with_the_square_root_of_the_noise_scale_factor():
    plain = build_policy(wide()).decide(
        make_inputs(5, noise=make_noise(101), times=make_times(100))
    )
    scaled_by = build_policy(wide(noise_scale_factor=25.0))
    decision = scaled_by.decide(make_inputs(5, noise=make_noise(101), times=make_times(100)))
    assert plain.facts["b_star"] == pytest.approx(100.0)
    assert decision.facts["b_star"] == pytest.approx(500.0)
    assert decision.facts["b_s"] == 101, "facts are as measured"


# A whole run on a model problem


def simulated_s(policy, line, *, s2=500.0, target=1e-3, limit=200_000):
    """Seconds until the squared gradient has fallen by `target`: each step gains efficiency * B."""
    mu2, seconds, samples = 20.0, 0.0, 0
    end = mu2 * target
    for step in range(limit):
        b_s = 1.0 + s2 / mu2
        known = {"noise": make_noise(b_s, s2=s2), "times": line} if step > 5 else {}
        batch = policy.decide(make_inputs(step, samples=samples, **known)).batch_global
        seconds += line.fixed_s + line.per_sample_s * batch
        samples += batch
        mu2 *= math.exp(-2e-5 * batch * sample_efficiency(b_s, batch))
        if mu2 <= end:
            return seconds
    raise AssertionError("the target was not reached")


@pytest.mark.slow
@pytest.mark.parametrize("b_half", [30.0, 300.0, 3000.0])
def test_goodput_comes_near_the_best_fixed_batch_and_beats_the_start(b_half):
    line = make_times(b_half)
    fixed = {
        batch: simulated_s(build_policy(Fixed(batch_global=batch)), line)
        for batch in (2**k for k in range(5, 14))
    }
    ours = simulated_s(build_policy(Goodput(batch_global=32, batch_max=8192)), line)
    assert ours < 1.0 / 0.7 * min(fixed.values())
    assert ours < fixed[32]
    if b_half >= 300:
        assert ours < fixed[32] / 2
