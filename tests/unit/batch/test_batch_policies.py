"""Batch size policies: bounds for any measurements, the published rules, and configuration."""

from __future__ import annotations

import json
import math
import re
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import TypeAdapter

from hpctrain.batch import (
    AdaBatch,
    BatchConfig,
    Cosine,
    DiveBatch,
    Diversity,
    Fixed,
    Goodput,
    NormTest,
)
from hpctrain.builders.batch import build_policy
from hpctrain.errors import ConfigError
from hpctrain.noise.noise_scale_estimate import GroupSums, NoiseEstimate
from tests.support.batch_inputs import (
    N,
    make_inputs,
    make_noise,
    make_times,
    one_size_times,
    restore_policy,
)

TABLES = TypeAdapter(BatchConfig)


def wide(**keys):
    return Goodput(batch_global=128, batch_min=8, batch_max=4096, **keys)


MEASURED = st.one_of(
    st.none(),
    st.builds(
        lambda b_s, below, above: make_noise(b_s, b_s / below, b_s * above),
        st.floats(1.01, 1e7),
        st.floats(1.0, 50.0),
        st.floats(1.0, 50.0),
    ),
    st.builds(lambda low: make_noise(None, low=low), st.floats(1.0, 1e7)),
)
TIMES = st.one_of(
    st.none(),
    st.builds(make_times, st.floats(1e-6, 1e6), st.floats(1e-9, 1e-1)),
    st.builds(one_size_times, st.floats(1e-6, 1e6)),
)
LATEST = st.one_of(
    st.none(),
    st.builds(
        lambda groups, sq, excess: GroupSums(
            groups, 64.0 * groups, 64.0 * groups * sq * excess, sq
        ),
        st.integers(1, 16),
        st.floats(0.0, 1e3),
        st.floats(1.0, 100.0),
    ),
)
DIVERSITY = st.one_of(st.none(), st.floats(0.0, 1e9), st.sampled_from([math.inf, math.nan]))
SEQUENCE = st.lists(st.tuples(st.integers(1, 40), MEASURED, TIMES, LATEST, DIVERSITY), max_size=25)

BOUNDS = st.tuples(st.integers(1, 8), st.integers(1, 30), st.integers(1, 40)).map(
    lambda b: {
        "batch_min": 4 * b[0],
        "batch_global": 4 * b[0] * b[1],
        "batch_max": 4 * b[0] * b[1] * b[2],
    }
)
ADAPTIVE = [
    Goodput,
    AdaBatch,
    partial(DiveBatch, resize_every=1, rescale_lr=True),
    NormTest,
    partial(NormTest, variant="ddp", may_shrink=True),
    Cosine,
    Diversity,
]
IDS = ["goodput", "adabatch", "divebatch", "normtest", "normtest-ddp", "cosine", "diversity"]


def run_policy(policy, sequence):
    step, samples = 0, 0
    for steps, measured, line, latest, diversity in sequence:
        step += steps
        samples += 137 * steps
        known = {"noise": measured, "times": line, "latest": latest, "epoch_diversity": diversity}
        yield policy.decide(make_inputs(step, samples=samples, **known))


@pytest.mark.slow
@pytest.mark.parametrize("table", ADAPTIVE, ids=IDS)
@settings(max_examples=40)
@given(bounds=BOUNDS, sequence=SEQUENCE)
def test_bounds_hold_for_any_sequence_and_equal_input_gives_equal_decisions(
    table, bounds, sequence
):
    config = table(**bounds)
    decisions = list(run_policy(build_policy(config), sequence))
    again = build_policy(config)
    for decision, other in zip(decisions, run_policy(again, sequence), strict=True):
        assert decision == other
        assert bounds["batch_min"] <= decision.batch_global <= bounds["batch_max"]
        assert decision.batch_global >= 4
        assert 0 < decision.gain < math.inf
        json.dumps(decision.facts, allow_nan=False)


@pytest.mark.slow
@pytest.mark.parametrize("table", ADAPTIVE, ids=IDS)
@settings(max_examples=40)
@given(bounds=BOUNDS, sequence=SEQUENCE, cut=st.integers(0, 25))
def test_a_restored_policy_decides_as_if_never_stopped(table, bounds, sequence, cut):
    config = table(**bounds)
    uninterrupted = list(run_policy(build_policy(config), sequence))
    policy, step, samples = build_policy(config), 0, 0
    for index, (steps, measured, line, latest, diversity) in enumerate(sequence):
        if index == cut:
            policy = restore_policy(config, policy)
        step, samples = step + steps, samples + 137 * steps
        known = {"noise": measured, "times": line, "latest": latest, "epoch_diversity": diversity}
        assert policy.decide(make_inputs(step, samples=samples, **known)) == uninterrupted[index]


def test_a_restored_policy_stays_within_lower_bounds():
    policy = build_policy(wide())
    policy.batch_size = 4096
    narrow = build_policy(Goodput(batch_global=96, batch_max=400))
    narrow.load_state(policy.state())
    assert narrow.batch_size == 384


# fixed


def test_fixed_batch_never_changes():
    policy = build_policy(Fixed(batch_global=96, micro_batch=16))
    decisions = {
        policy.decide(make_inputs(s, noise=make_noise(9000))).batch_global for s in (0, 95, 10**9)
    }
    assert decisions == {96}
    assert policy.decide(make_inputs(0)).reason == ""
    state = policy.state()
    assert (state.tensors, state.counters) == ({}, {})
    policy.load_state(state)


# adabatch


def test_adabatch_doubles_every_twenty_epochs_up_to_batch_max():
    table = AdaBatch(batch_global=128, batch_max=600)
    policy = build_policy(table)
    decisions = [policy.decide(make_inputs(0, samples=epoch * N)) for epoch in range(100)]
    assert [d.batch_global for d in decisions[::20]] == [128, 256, 512, 600, 600]
    assert [d.gain for d in decisions[::20]] == pytest.approx(
        [1.0, 0.75, 0.75**2, 0.75**3, 0.75**3]
    )
    assert [d.batch_global for d in decisions[19:21]] == [128, 256]
    reasons = [(epoch, d.reason) for epoch, d in enumerate(decisions) if d.reason]
    assert reasons[0] == (20, "128 -> 256: growth 1, every 20 epochs")
    assert [epoch for epoch, _ in reasons] == [20, 40, 60]


def test_adabatch_accepts_fractional_epochs_and_other_growth_factors():
    policy = build_policy(AdaBatch(batch_global=10, batch_max=10**6, factor=5.0, every_epochs=0.5))
    batches = [
        policy.decide(make_inputs(0, samples=s)).batch_global for s in (0, 4999, 5000, 10_000)
    ]
    assert batches == [10, 10, 50, 250]


# divebatch


def run_divebatch(table, diversities):
    """One decision per epoch, the diversity of the epoch before at hand."""
    policy = build_policy(table)
    return [
        policy.decide(make_inputs(0, samples=epoch * N, epoch_diversity=diversity))
        for epoch, diversity in enumerate([None, *diversities])
    ]


def test_divebatch_takes_delta_times_the_diversity_and_never_shrinks():
    table = DiveBatch(batch_global=128, batch_max=2048, delta=0.1, resize_every=1)
    decisions = run_divebatch(table, [3000.0, 1000.0, 4567.9, 1e9, 5.0])
    assert [d.batch_global for d in decisions] == [128, 300, 300, 456, 2048, 2048]
    assert {d.gain for d in decisions} == {1.0}
    assert [d.reason.split(":")[0] for d in decisions] == [
        "", "128 -> 300", "kept 300", "300 -> 456", "456 -> 2048", "",
    ]  # fmt: skip
    json.dumps([d.facts for d in decisions], allow_nan=False)


@pytest.mark.parametrize("odd", [math.nan, math.inf])
def test_divebatch_jumps_to_batch_max_if_the_diversity_is_not_finite(odd):
    table = DiveBatch(batch_global=128, batch_max=2048, resize_every=1)
    assert run_divebatch(table, [odd])[1].batch_global == 2048


def test_divebatch_measures_and_resizes_every_twenty_epochs():
    table = DiveBatch(batch_global=128, batch_max=2048, rescale_lr=True)
    decisions = run_divebatch(table, [10.0 * epoch for epoch in range(1, 65)])
    changes = {epoch: d for epoch, d in enumerate(decisions) if d.reason}
    assert list(changes) == [20, 40, 60]
    assert [epoch for epoch in range(64) if table.measures(epoch, 64)] == [19, 39, 59]
    assert [d.batch_global for d in decisions[::20]] == [128, 128, 128, 128]
    grown = run_divebatch(DiveBatch(batch_global=128, batch_max=2048, delta=1, rescale_lr=True),
                  [600.0] * 20)  # fmt: skip
    assert (grown[20].batch_global, grown[20].gain) == (600, 600 / 128)


def test_divebatch_decides_once_per_epoch_and_reports_a_missing_measurement():
    policy = build_policy(DiveBatch(batch_global=128, batch_max=2048, resize_every=1, delta=1))
    assert "was not measured" in policy.decide(make_inputs(0, samples=N)).reason
    late = policy.decide(make_inputs(0, samples=N + 128, epoch_diversity=500.0))
    assert (late.batch_global, late.reason) == (128, "")
    assert policy.decide(make_inputs(0, samples=2 * N, epoch_diversity=500.0)).batch_global == 500


def test_each_divebatch_estimator_requests_its_own_measurement():
    assert DiveBatch(batch_max=2048).needs == {"epoch"}
    assert DiveBatch(batch_max=2048, estimator="oracle").needs == {"oracle"}


# normtest


def sums(s2, mean_sq, *, groups=4, samples=128):
    """Groups whose moments are these exactly."""
    return GroupSums(groups, samples, (groups - 1) * s2 + samples * mean_sq, mean_sq)


@settings(max_examples=20)
@given(st.floats(0.1, 0.9), st.floats(1.0, 1e4), st.floats(0.01, 10.0))
def test_normtest_settles_where_noise_is_eta_of_the_gradient(eta, s2, mu2):
    policy = build_policy(NormTest(batch_global=2, batch_max=10**9, eta=eta))
    estimate = NoiseEstimate(1 + s2 / mu2, 1.0, math.inf, True, s2, mu2, 20)
    before = 2
    for step in range(10, 5000, 10):
        batch = policy.decide(make_inputs(step, noise=estimate)).batch_global
        assert batch <= math.ceil(before / eta**2 + 1e-6), "one look multiplies by 1/eta² at most"
        before = batch
    settled = (1 - eta**2) / eta**2 * s2 / mu2
    if settled > 2:
        assert settled * (1 - 1e-6) - 1 <= batch <= settled + 2


def test_normtest_on_a_single_step_grows_the_batch_by_byrds_formula():
    policy = build_policy(NormTest(batch_global=128, batch_max=4096, eta=0.5, variant="ddp"))
    passed = policy.decide(make_inputs(10, latest=sums(30.0, 1.0)))
    assert passed.batch_global == 128  # 30 / 128 < 0.25
    assert passed.reason.startswith("kept 128: test passed")
    failed = policy.decide(make_inputs(20, latest=sums(100.0, 1.0)))
    assert failed.batch_global == 400  # 100 / (0.25 * 1)
    assert failed.reason.startswith("128 -> 400")
    assert policy.decide(make_inputs(30, latest=sums(30.0, 1.0))).batch_global == 400
    assert policy.decide(make_inputs(40, latest=sums(30.0, 0.0))).batch_global == 4096


def test_normtest_shrinks_with_may_shrink():
    table = NormTest(batch_global=128, batch_min=16, batch_max=4096, variant="ddp", may_shrink=True)
    policy = build_policy(table)
    assert policy.decide(make_inputs(10, latest=sums(10.0, 1.0))).batch_global == 40
    assert policy.decide(make_inputs(20, latest=sums(0.1, 1.0))).batch_global == 16


def test_normtest_needs_two_groups():
    for variant in ("average", "ddp"):
        policy = build_policy(NormTest(batch_max=4096, variant=variant))
        alone = policy.decide(make_inputs(10, latest=GroupSums(1, 128, 128.0, 1.0)))
        assert alone.reason.startswith("kept 128: the gradient noise has not been")


def test_normtest_grows_where_the_gradient_is_not_resolved():
    estimate = NoiseEstimate(math.nan, 100.0, math.inf, False, 1000.0, -0.5, 20)
    policy = build_policy(NormTest(batch_global=128, batch_max=4096, eta=0.5))
    assert policy.decide(make_inputs(10, noise=estimate)).batch_global == 512


# cosine


@pytest.mark.parametrize("target", [0.5, 0.75])
def test_cosine_settles_at_the_target_similarity(target):
    table = Cosine(batch_global=32, batch_min=8, batch_max=10**6, target=target)
    policy, b_simple = build_policy(table), 300.0
    for step in range(10, 2000, 10):
        decision = policy.decide(make_inputs(step, noise=make_noise(b_simple + 1.0)))
    settled = 2 * target / (1 - target) * b_simple
    assert settled * 0.85 < decision.batch_global < settled * 1.15
    assert decision.facts["cosine"] == pytest.approx(target, abs=0.05)


def test_cosine_moves_by_its_factors_at_every_check():
    policy = build_policy(Cosine(batch_global=100, batch_min=8, batch_max=200))
    assert policy.decide(make_inputs(5, noise=make_noise(1e4))).reason == ""
    assert policy.decide(make_inputs(10, noise=make_noise(1e4))).batch_global == 110
    assert policy.decide(make_inputs(20, noise=make_noise(1.5))).batch_global == 99
    unresolved = NoiseEstimate(math.nan, 10.0, math.inf, False, 1000.0, -50.0, 20)
    grown = policy.decide(make_inputs(30, noise=unresolved))
    assert (grown.batch_global, grown.facts["cosine"]) == (109, -1.0)
    small = build_policy(Cosine(batch_global=2, batch_min=1, batch_max=4))
    assert small.decide(make_inputs(10, noise=make_noise(1e4))).batch_global == 3


# tables


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"batch_global": 0}, "greater than or equal to 1"),
        ({"kind": "goodput"}, "batch_max"),
        ({"kind": "goodput", "batch_max": 100}, "below the start"),
        ({"kind": "goodput", "batch_max": 200, "batch_min": 129}, "above the start"),
        ({"kind": "goodput", "batch_max": 200, "measure": "off"}, "contradict"),
        ({"kind": "goodput", "batch_max": 200, "efficiency_floor": 1.0}, "less than 1"),
        ({"kind": "adabatch", "batch_max": 200, "factor": 1.0}, "greater than 1"),
        ({"kind": "normtest", "batch_max": 200, "measure": "off"}, "contradict"),
        ({"kind": "normtest", "batch_max": 200, "eta": 1.0}, "less than 1"),
        ({"kind": "cosine", "batch_max": 200, "target": 0.0}, "greater than 0"),
        ({"kind": "cosine", "batch_max": 200, "shrink": 1.0}, "less than 1"),
        ({"kind": "divebatch", "batch_max": 200, "estimator": "exact"}, "oracle"),
        ({"kind": "divebatch", "batch_max": 200, "measure": "off"}, "contradict"),
        ({"kind": "divebatch", "batch_max": 200, "resize_every": 0}, "greater than or equal to 1"),
        ({"kind": "replay"}, "plan"),
        ({"kind": "nothing"}, "fixed"),
    ],
)
def test_invalid_configurations_are_rejected(table, message):
    with pytest.raises(ValueError, match=re.escape(message)):
        TABLES.validate_python(table).check_initial_size()


def test_the_default_policy_is_fixed():
    assert TABLES.validate_python({"batch_global": 5}) == Fixed(batch_global=5)


def test_an_adaptive_policy_defaults_to_the_initial_local_batch_as_its_micro_batch():
    assert Fixed().micro_for(4) is None
    assert Fixed(micro_batch=8).micro_for(4) == 8
    assert Goodput(batch_global=33, batch_max=999).micro_for(4) == 9
    assert Goodput(batch_global=33, batch_max=999, micro_batch=64).micro_for(4) == 64


def test_an_adaptive_batch_size_below_the_number_of_ranks_is_refused():
    Fixed(batch_global=2).require_ranks(8)
    table = Goodput(batch_global=16, batch_max=64, micro_batch=16)
    table.require_ranks(4)
    table.require_ranks(16)  # micro_batch is a limit, which no rank has to reach
    with pytest.raises(ConfigError, match="batch_global = 16 leaves some of 17 ranks"):
        table.require_ranks(17)
    lower = Goodput(batch_global=16, batch_min=4, batch_max=64)
    with pytest.raises(ConfigError, match="batch_min = 4 leaves some of 5 ranks"):
        lower.require_ranks(5)
