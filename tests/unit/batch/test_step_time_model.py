"""The linear step time model: exact on a line, robust to outliers, and positive or absent."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.batch import StepTimes
from hpctrain.batch.step_time_model import (
    HALF_LIFE_STEPS,
    MAX_BATCH_SIZES,
    WINDOW,
    StepTimeEstimator,
)

FIXED, PER_SAMPLE, PER_PASS = 0.02, 1e-4, 0.004


def row(batch, *, slow=1.0):
    """A step whose forward passes cost something whatever their size."""
    compute_s = (PER_PASS + PER_SAMPLE * batch) * slow
    return batch, FIXED * slow + compute_s, compute_s


def fitted(rows):
    fit = StepTimeEstimator()
    for entry in rows:
        fit.record_step_time(*entry)
    return fit


def test_the_first_estimate_comes_after_three_steps_of_one_batch_size():
    fit = StepTimeEstimator()
    assert fit.step_times is None
    assert fit.record_step_time(*row(128)) is None
    assert fit.record_step_time(*row(128)) is None
    line = fit.record_step_time(*row(128))
    assert line.fixed_s == pytest.approx(FIXED)
    assert line.per_sample_s == pytest.approx(PER_SAMPLE + PER_PASS / 128)
    assert line.b_half < (FIXED + PER_PASS) / PER_SAMPLE, "too small rather than too large"
    assert line.from_one_size


@pytest.mark.parametrize("batches", [(64, 256), (32, 64, 128, 512), (96, 10)])
def test_two_batch_sizes_give_the_exact_fixed_and_per_sample_times(batches):
    line = fitted(row(batch) for batch in batches for _ in range(5)).step_times
    assert line.fixed_s == pytest.approx(FIXED + PER_PASS)
    assert line.per_sample_s == pytest.approx(PER_SAMPLE)
    assert line.b_half == pytest.approx(240.0)
    assert not line.from_one_size


def test_similar_batch_sizes_fall_back_to_the_single_size_estimate():
    line = fitted(row(batch) for batch in (100, 120) for _ in range(5)).step_times
    assert line.fixed_s == pytest.approx(FIXED)
    assert line.per_sample_s == pytest.approx(PER_SAMPLE + PER_PASS / 120)


def test_occasional_slow_steps_do_not_change_the_estimate():
    rows = [row(b, slow=50.0 if i % 3 == 0 else 1.0) for b in (64, 256) for i in range(10)]
    assert (
        fitted(rows).step_times == fitted(row(b) for b in (64, 256) for _ in range(10)).step_times
    )


def test_a_fit_with_a_negative_cost_falls_back_to_the_latest_batch_size():
    falling = [(64, 0.05, 0.01)] * 3 + [(256, 0.04, 0.03)] * 3
    assert fitted(falling).step_times == StepTimes(
        pytest.approx(0.01), pytest.approx(0.03 / 256), True
    )
    from_below = [(64, 0.001, 0.0009)] * 3 + [(256, 0.1, 0.09)] * 3
    assert fitted(from_below).step_times == StepTimes(
        pytest.approx(0.01), pytest.approx(0.09 / 256), True
    )
    assert fitted([(64, 0.05, 0.05)] * 3).step_times is None
    assert fitted([(64, 0.05, 0.06)] * 3).step_times is None


def test_recent_sizes_weigh_more():
    old = [(64, 0.10, 0.05)] * 16 + [(128, 0.14, 0.1)] * 16
    now = [(256, 0.15, 0.1)] * 300 + [(512, 0.25, 0.2)] * 300
    line = fitted(old + now).step_times
    latest = (0.25 - 0.15) / 256
    unweighted = fitted(old + now[290:310]).step_times
    assert abs(line.per_sample_s - latest) < abs(unweighted.per_sample_s - latest)


def test_an_old_batch_size_stays_in_the_fit_if_it_is_the_only_other_one():
    line = fitted([row(64)] * 5 + [row(256)] * (30 * HALF_LIFE_STEPS)).step_times
    assert line.fixed_s == pytest.approx(FIXED + PER_PASS)
    assert line.per_sample_s == pytest.approx(PER_SAMPLE)


def test_memory_is_bounded():
    fit = fitted(row(batch) for batch in range(1, 4 * MAX_BATCH_SIZES) for _ in range(2 * WINDOW))
    tensor = fit.state().tensors["steps"].tensor
    assert tensor.shape == (MAX_BATCH_SIZES * WINDOW, 4)
    assert not tensor.isnan().any()


SECONDS = st.one_of(st.floats(1e-6, 1e3), st.sampled_from([0.0, -1.0, math.inf, math.nan]))
ROWS = st.lists(
    st.tuples(st.sampled_from([0, 16, 64, 96, 128, 512]), SECONDS, SECONDS), max_size=60
)


@given(ROWS)
def test_estimated_times_are_positive_and_finite_or_absent(rows):
    line = fitted(rows).step_times
    assert line is None or (0 < line.fixed_s < math.inf and 0 < line.per_sample_s < math.inf)


@pytest.mark.slow
@given(ROWS, ROWS)
def test_a_restored_estimator_continues_identically(before, after):
    uninterrupted, half = fitted(before), fitted(before)
    fresh = StepTimeEstimator()
    fresh.load_state(half.state())
    assert fresh.step_times == uninterrupted.step_times
    for entry in after:
        assert fresh.record_step_time(*entry) == uninterrupted.record_step_time(*entry)


def test_another_number_of_ranks_starts_afresh():
    state = fitted([row(64)] * 5).state()
    assert state.tensors["steps"].resize == "reset"
    del state.tensors["steps"]
    fresh = StepTimeEstimator()
    fresh.load_state(state)
    assert fresh.step_times is None
