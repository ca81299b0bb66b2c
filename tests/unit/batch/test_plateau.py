"""The plateau test, which tries half the batch size when the loss stalls."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from hpctrain.batch import Goodput
from hpctrain.batch.policy import LOSS_HISTORY_LENGTH, PolicyInputs, StepTimes
from hpctrain.builders.batch import build_policy
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.research.batch.batch_growth_guard import BatchGrowthGuard
from hpctrain.research.batch.plateau import TEST_LOSSES, TEST_STEPS, WINDOW, PlateauTest


def losses(slope: float, seed: int = 0, count: int = WINDOW) -> list[tuple[int, float]]:
    random = np.random.default_rng(seed)
    return [(step, 1.0 + slope * step + 0.1 * random.standard_normal()) for step in range(count)]


@pytest.mark.parametrize(("slope", "stands"), [(0.0, True), (0.01, True), (-0.02, False)])
def test_a_falling_loss_is_no_plateau(slope, stands):
    history = losses(slope)
    assert PlateauTest().detect_loss_plateau(history, WINDOW, 1000) == stands
    assert not PlateauTest().detect_loss_plateau(history[1:], WINDOW, 1000), "too few to say"
    assert not PlateauTest().detect_loss_plateau(history, WINDOW - 1, 1000), (
        "one of them is of another batch"
    )


def test_a_plateau_is_not_retested_until_the_sample_count_has_doubled():
    plateau, history = PlateauTest(), losses(0.0)
    assert plateau.start_half_batch_trial(256, history, 1000) == 128
    assert not plateau.finish_half_batch_trial(history)
    assert not plateau.detect_loss_plateau(history, WINDOW, 1999)
    assert plateau.detect_loss_plateau(history, WINDOW, 2000)


@pytest.mark.parametrize(("fall", "fell"), [(0.0, False), (0.05, False), (0.3, True)])
def test_a_half_batch_trial_succeeds_only_if_the_loss_falls_beyond_its_noise(fall, fell):
    plateau = PlateauTest()
    plateau.start_half_batch_trial(256, losses(0.0), 1000)
    assert not plateau.is_half_batch_trial_done(losses(0.0), TEST_STEPS - 1)
    assert plateau.is_half_batch_trial_done(losses(0.0), TEST_STEPS)
    seldom = [(5 * step, loss) for step, loss in losses(0.0)]  # as replicas are told
    assert not plateau.is_half_batch_trial_done(seldom, TEST_STEPS)
    assert plateau.is_half_batch_trial_done(seldom, 5 * TEST_LOSSES)
    assert (
        plateau.finish_half_batch_trial(
            [(step, loss - fall) for step, loss in losses(0.0, 1, TEST_LOSSES)]
        )
        == fell
    )
    assert plateau.tested is None


def test_noise_is_rarely_mistaken_for_a_falling_loss():
    result = 0
    for seed in range(1000):
        plateau = PlateauTest()
        plateau.start_half_batch_trial(256, losses(0.0, 2 * seed), 1000)
        result += plateau.finish_half_batch_trial(losses(0.0, 2 * seed + 1, TEST_LOSSES))
    assert result <= 5


def test_the_growth_guard_is_restored_from_its_state():
    guard = BatchGrowthGuard()
    guard.rollback.record_batch_size_change(32, 128, 90.0, 300)
    guard.plateau.start_half_batch_trial(128, losses(0.0), 1000)
    again = BatchGrowthGuard()
    again.load_state(guard.state())
    assert again == guard


def run_on_stiff_problem(longest: float) -> list[int]:
    """Return the batch sizes that `goodput` chooses in 3,000 steps of a synthetic training.

    The loss falls to a floor that rises as the learning rate exceeds `longest`.
    """
    policy = build_policy(Goodput(batch_global=32, batch_max=1024))
    random = np.random.default_rng(3)
    times, noise = StepTimes(0.1, 1e-5), NoiseEstimate(900.0, 700.0, 1200.0, True, 900.0, 1.0, 100)
    history: list[tuple[int, float]] = []
    batches, samples = [], 0
    for step in range(1, 3000):
        batch = policy.batch_size
        floor = 0.5 + 0.3 * max(math.log2(0.001 * batch / longest), 0.0)
        loss = max(floor, 3.0 - samples / 10_000) + 0.05 * random.standard_normal()
        history.append((step, loss))
        samples += batch
        inputs = PolicyInputs(step, samples, samples / 1e4, 10_000, 4, noise, times=times)
        policy.decide(replace(inputs, losses=history[-LOSS_HISTORY_LENGTH:]))
        batches.append(batch)
    return batches


def test_goodput_shrinks_a_batch_whose_learning_rate_is_too_large():
    """The learning rate is stable at batch size 256, while the noise scale alone suggests 1024."""
    batches = run_on_stiff_problem(0.3)
    assert max(batches) == 1024
    assert batches.count(256) > 0.7 * len(batches)


def test_goodput_keeps_the_batch_size_on_a_plateau_caused_by_noise():
    batches = run_on_stiff_problem(100.0)
    assert batches.count(1024) > 0.9 * len(batches)
    tests = sum(b < a for a, b in zip(batches, batches[1:], strict=False))
    assert 1 <= tests <= 8
