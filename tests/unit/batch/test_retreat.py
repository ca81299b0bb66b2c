"""Rolling back a batch size increase that harms training."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.batch import Goodput
from hpctrain.batch.policy import PolicyInputs, StepTimes
from hpctrain.builders.batch import build_policy
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.research.batch.retreat import (
    BACKOFF_FACTOR,
    BASELINE_LOSSES,
    RECENT_LOSSES,
    RECOVERY_STEPS,
    BatchIncreaseRollback,
)
from tests.support.batch_inputs import make_inputs, make_noise, make_times


def grown() -> BatchIncreaseRollback:
    retreat = BatchIncreaseRollback()
    retreat.record_batch_size_change(32, 128, 90.0, 300)
    retreat.record_batch_size_change(128, 512, 400.0, 600)
    return retreat


def test_a_drop_of_the_noise_scale_is_detected():
    retreat = grown()
    assert not retreat.noise_scale_dropped(201.0)
    assert retreat.noise_scale_dropped(199.0)
    assert retreat.undo_last_batch_increase(512, 1000) == 128
    assert not retreat.noise_scale_dropped(199.0), "the growth before went by less"
    assert retreat.noise_scale_dropped(44.0)
    assert not BatchIncreaseRollback().noise_scale_dropped(0.0)


def test_a_batch_size_is_blocked_for_the_backoff_period():
    retreat = grown()
    retreat.undo_last_batch_increase(512, 1000)
    assert retreat.is_batch_size_allowed(256, 1000)
    assert not retreat.is_batch_size_allowed(512, 1000)
    assert not retreat.is_batch_size_allowed(1024, BACKOFF_FACTOR * 1000 - 1)
    assert retreat.is_batch_size_allowed(512, BACKOFF_FACTOR * 1000)
    assert not retreat.is_batch_size_allowed(1024, BACKOFF_FACTOR * 1000), "one after the other"
    retreat.record_batch_size_change(128, 512, 400.0, BACKOFF_FACTOR * 1000)
    assert not retreat.is_batch_size_allowed(1024, BACKOFF_FACTOR * 1000)
    assert retreat.is_batch_size_allowed(1024, BACKOFF_FACTOR * BACKOFF_FACTOR * 1000)


@pytest.mark.parametrize(("rise", "rose"), [(0.0, False), (-0.5, False), (0.5, True)])
def test_a_significant_rise_of_the_loss_is_detected(rise, rose):
    random = np.random.default_rng(5)
    before = 1.0 + 0.1 * random.standard_normal(BASELINE_LOSSES)
    after = 1.0 + rise + 0.1 * random.standard_normal(RECENT_LOSSES)
    losses = list(enumerate([*before, *after], start=1))
    assert grown().loss_increased(losses, RECENT_LOSSES) == rose
    assert not BatchIncreaseRollback().loss_increased(losses, RECENT_LOSSES), "nothing to take back"
    assert not grown().loss_increased(losses[:4], RECENT_LOSSES), "too few to say"


def test_noise_is_rarely_mistaken_for_a_rising_loss():
    """The mean loss is constant over 1,000 checks."""
    random = np.random.default_rng(6)
    losses = list(enumerate(1.0 + 0.1 * random.standard_normal(10_064), start=1))
    rises = [grown().loss_increased(losses[at : at + 64], 500) for at in range(0, 10_000, 10)]
    assert sum(rises) <= 3


def test_the_rollback_is_restored_from_its_state():
    retreat = grown()
    retreat.undo_last_batch_increase(512, 1000)
    again = BatchIncreaseRollback()
    again.load_state(retreat.state())
    assert again == retreat


def test_goodput_rolls_back_blocks_the_size_and_retries_it():
    """The noise scale collapses above batch size 128, so larger sizes are only tried rarely."""
    policy = build_policy(Goodput(batch_global=32, batch_max=1024, check_every=1))
    times = StepTimes(fixed_s=0.1, per_sample_s=1e-4)
    batches, samples = [], 0
    for step in range(1, 2000):
        batch = policy.batch_size
        b_s = 500.0 if batch <= 128 else 20.0
        noise = NoiseEstimate(b_s, b_s / 1.3, b_s * 1.3, True, b_s, 1.0, 100)
        policy.decide(PolicyInputs(step, samples, samples / 1e4, 10_000, 4, noise, times=times))
        samples += policy.batch_size
        batches.append(policy.batch_size)
    assert batches.count(128) > 0.97 * len(batches)
    tries = sum(b > 128 >= a for a, b in zip(batches, batches[1:], strict=False))
    assert 2 <= tries <= 8
    assert RECOVERY_STEPS < 2000


def test_goodput_does_not_roll_back_below_a_raised_minimum():
    """A run that grew from 32 resumes with 64 ranks, which cannot share 32 samples."""
    policy, line = build_policy(Goodput(batch_global=32, batch_max=2048)), make_times(800)
    for step in (5, 15, 25):
        policy.decide(make_inputs(step, noise=make_noise(3000), times=line))
    again = build_policy(Goodput(batch_global=64, batch_max=2048))
    again.load_state(policy.state())
    batches = [
        again.decide(make_inputs(35 + 40 * at, noise=make_noise(b_s), times=line)).batch_global
        for at, b_s in enumerate([3000, 100, 20, 10])
    ]
    assert batches[0] == 2048
    assert min(batches) == 64
