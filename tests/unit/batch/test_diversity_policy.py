"""The batch size policy "diversity": its bound, and its schedule of measurements."""

from __future__ import annotations

import pytest

from hpctrain.batch import Diversity
from hpctrain.noise.noise_history import scheduled_interval
from tests.support.batch_inputs import make_inputs, make_noise, restore_policy

TABLE = Diversity(batch_global=128, batch_max=2048)


def test_the_batch_follows_the_bound_and_never_shrinks():
    policy = TABLE.build()
    unresolved = make_noise(None, low=800.0)
    estimates = [None, make_noise(400.0), make_noise(40.0), unresolved, make_noise(1e6)]
    decisions = [
        policy.decide(make_inputs(10 * check, noise=noise))
        for check, noise in enumerate(estimates, start=1)
    ]
    assert [decision.batch_global for decision in decisions] == [128, 260, 260, 360, 2048]


@pytest.mark.parametrize("delta", [0.125, 0.25, 1.0])
def test_delta_is_the_fraction_of_extra_samples(delta):
    policy = Diversity(batch_global=128, batch_max=2048, delta=delta).build()
    batch = policy.decide(make_inputs(10, noise=make_noise(400.0))).batch_global
    assert (1 + batch / 400) / (1 + 128 / 400) == pytest.approx(1 + delta)


def test_a_script_on_fewer_ranks_keeps_the_initial_batch_size_of_its_run():
    policy = restore_policy(Diversity(batch_global=64, batch_max=2048), TABLE.build())
    assert policy.decide(make_inputs(10, noise=make_noise(400.0))).batch_global == 260


def test_the_measurement_interval_doubles_up_to_16_steps():
    steps = [0, 63, 64, 127, 128, 256, 512, 10**9]
    assert [scheduled_interval(step) for step in steps] == [1, 1, 2, 2, 4, 8, 16, 16]
    assert TABLE.measures_on_schedule
    assert not Diversity(batch_max=2048, measure="on").measures_on_schedule
