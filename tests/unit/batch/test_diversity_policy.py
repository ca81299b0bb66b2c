"""The batch size policy "diversity": its bound, and its schedule of measurements."""

from __future__ import annotations

import pytest

from hpctrain.batch import Diversity
from hpctrain.builders.batch import build_policy
from hpctrain.noise.noise_history import scheduled_interval
from tests.support.batch_inputs import make_inputs, make_noise, restore_policy

TABLE = Diversity(batch_global=128, batch_max=2048)


def decide(policy, estimates):
    checks = enumerate(estimates, start=1)
    return [policy.decide(make_inputs(10 * n, noise=noise)).batch_global for n, noise in checks]


def test_one_high_estimate_grows_the_batch_by_an_eighth():
    estimates = [None, make_noise(None, low=8000.0), make_noise(None, low=50.0), make_noise(1e6)]
    assert decide(build_policy(TABLE), estimates) == [128, 144, 162, 183]


def test_the_batch_shrinks_only_to_what_the_upper_bound_permits():
    falling = [
        make_noise(None, low=1.0),
        make_noise(50.0, high=80.0),
        make_noise(30.0, high=40.0),
    ]
    sizes = decide(build_policy(TABLE), [make_noise(400.0)] * 9 + falling)
    assert sizes[8:] == [260, 260, 260, 170]
    assert decide(build_policy(TABLE), [make_noise(400.0)] * 9 + [make_noise(2.0)])[-1] == 128


def test_a_diversity_far_below_the_initial_batch_keeps_it():
    assert decide(build_policy(TABLE), [make_noise(2.0), make_noise(31.0), make_noise(32.0)]) == [
        128,
        128,
        144,
    ]


@pytest.mark.parametrize("delta", [0.125, 0.25, 1.0])
def test_delta_is_the_fraction_of_extra_samples(delta):
    policy = build_policy(Diversity(batch_global=128, batch_max=2048, delta=delta))
    batch = decide(policy, [make_noise(400.0)] * 20)[-1]
    assert (1 + batch / 400) / (1 + 128 / 400) == pytest.approx(1 + delta)


def test_a_script_on_fewer_ranks_keeps_the_initial_batch_size_of_its_run():
    policy = restore_policy(Diversity(batch_global=64, batch_max=2048), build_policy(TABLE))
    assert decide(policy, [make_noise(400.0)] * 20)[-1] == 260


def test_the_measurement_interval_doubles_up_to_16_steps():
    steps = [0, 63, 64, 127, 128, 256, 512, 10**9]
    assert [scheduled_interval(step) for step in steps] == [1, 1, 2, 2, 4, 8, 16, 16]
    assert TABLE.measures_on_schedule
    assert not Diversity(batch_max=2048, measure="on").measures_on_schedule
