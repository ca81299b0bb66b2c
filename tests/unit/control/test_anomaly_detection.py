"""The detectors of slow nodes and of loss spikes, on synthetic numbers."""

from __future__ import annotations

import math

import numpy as np
import pytest

from hpctrain.control.loss_spike_detection import LossSpikeDetector, LossSpikeReporter
from hpctrain.control.slow_node_detection import (
    WINDOW_STEPS,
    RankSpeed,
    SlowNodeDetector,
    SpeedWindow,
)
from hpctrain.transport.topology import Topology


def slow_warnings(node_of, speed, steps=300):
    """The warnings by step, where `speed(step, rank)` gives seconds or a `RankSpeed`."""
    detector = SlowNodeDetector(Topology.from_node_labels(node_of))
    windows, warnings = [SpeedWindow() for _ in node_of], {}
    for step in range(1, steps + 1):
        for rank, window in enumerate(windows):
            value = speed(step, rank)
            value = value if isinstance(value, RankSpeed) else RankSpeed(value, value, 8)
            if medians := window.add_step(value):
                detector.record_speed(rank, medians)
        if text := detector.find_warning():
            warnings[step] = text
    return warnings


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node_of", "named"),
    [
        ([0, 1], "node1 (rank 1)"),
        ([0, 1, 1, 1], "node1 (ranks 1-3)"),
        ([rank // 8 for rank in range(1024)], "node1 (ranks 8-15)"),
    ],
    ids=["two", "the larger node", "1024"],
)
def test_a_slow_node_is_named_once(node_of, named):
    noise = np.random.default_rng(0).lognormal(0, 0.05, (201, len(node_of))).tolist()
    warnings = slow_warnings(
        node_of, lambda step, rank: 0.1 * noise[step][rank] * (1 + 0.3 * (node_of[rank] == 1)), 200
    )
    assert list(warnings) == [5 * WINDOW_STEPS]
    (text,) = warnings.values()
    assert text.startswith(f"{named} is persistently slower")
    assert text.endswith("sbatch --exclude=node1")


def test_a_rank_that_becomes_slow_on_the_only_node_is_named_with_its_ratio():
    (text,) = slow_warnings([0] * 4, lambda s, r: 0.13 if r == 2 and s > 150 else 0.1).values()
    assert "node0 (rank 2)" in text
    assert "1.30 times" in text
    assert "--exclude" not in text


@pytest.mark.parametrize(
    "speed",
    [
        lambda step, rank: 1.0 if rank == 1 and step <= 80 else 0.1,
        lambda step, rank: 9.0 if rank == 0 and step % 3 == 0 else 0.1,
        lambda step, rank: 0.2 if rank == step // 50 % 3 else 0.1,
        lambda step, rank: 0.0015 if rank == 1 else 0.0005,
        lambda step, rank: RankSpeed(0.2, 0.2, 2) if rank == 1 else RankSpeed(0.1, 0.1, 1),
        lambda step, rank: RankSpeed(0.1, 0.1, 1 if rank == 1 else 2),
        lambda step, rank: RankSpeed(0.0, 0.0, 0) if rank else 0.1,
        lambda step, rank: RankSpeed(0.2, 0.1, 8) if rank == 1 else 0.1,
    ],
    ids=[
        *("warm-up", "checkpoints", "hiccups", "tiny steps"),
        *("larger batch", "smaller batch", "no samples", "shared core"),
    ],
)
def test_no_node_is_reported_unless_it_is_persistently_slower(speed):
    assert slow_warnings([0, 1, 2], speed) == {}


def spike_warnings(losses, samples=lambda step: 8):
    """The warnings for losses of shape (steps, ranks)."""
    detectors = [LossSpikeDetector() for _ in losses[0]]
    reporter, warnings = LossSpikeReporter(Topology.from_node_labels(range(len(detectors)))), []
    for step, by_rank in enumerate(losses.tolist()):
        for rank, (detector, loss) in enumerate(zip(detectors, by_rank, strict=True)):
            if high := detector.check_loss(step, loss, samples(step)):
                reporter.record_high_loss(rank, high)
            reporter.largest_rise = max(reporter.largest_rise, detector.largest_rise)
        warnings += reporter.collect_warnings(final=step == len(losses) - 1)
    return warnings


def falling_losses(steps=400, ranks=4):
    """Losses as of a language model."""
    trend = 3 + 7 * np.exp(-np.arange(steps) / 30)
    return trend[:, None] + np.random.default_rng(0).normal(0, 0.05, (steps, ranks))


@pytest.mark.parametrize("offset", [0, -5], ids=["positive", "negative"])
@pytest.mark.parametrize(
    ("ranks", "named"), [([2], "rank 2 (node2)"), ([0, 1, 2, 3], "all ranks")], ids=["one", "all"]
)
@pytest.mark.parametrize("step", [300, 399])
def test_a_spike_is_named_with_step_and_ranks(step, ranks, named, offset):
    losses = falling_losses() + offset
    losses[step, ranks] += 1.5
    (text,) = spike_warnings(losses)
    assert text.startswith(f"loss spike at step {step} on {named}: ")


def test_a_spike_is_also_attributed_to_ranks_just_below_the_threshold():
    losses = falling_losses()
    losses[300] += [0.6, 0.6, 0.6, 1.5]
    assert "on all ranks" in spike_warnings(losses)[0]


def test_warnings_of_spikes_become_rarer():
    losses = falling_losses(1200)
    losses[200::50, 1] = 50
    warnings = spike_warnings(losses)
    assert [int(text.split()[4]) for text in warnings] == [200, 350, 650]
    assert "(2 more since the last warning)" in warnings[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "draw",
    [
        lambda rng, shape: rng.chisquare(1, shape),
        lambda rng, shape: np.logaddexp(0, -rng.normal(8, 3, shape)),
        lambda rng, shape: np.logaddexp(0, -rng.normal(8, 3, (4, *shape))).mean(0),
        lambda rng, shape: np.maximum(rng.normal(-1, 1, shape), 0),
        lambda rng, shape: np.ones(shape) + 0.01 * (np.arange(shape[0]) > 500)[:, None],
    ],
    ids=["regression", "classifier", "batch of 4", "hinge", "no noise"],
)
def test_ordinary_loss_noise_is_not_reported_as_a_spike(draw):
    assert spike_warnings(draw(np.random.default_rng(0), (1000, 16))) == []


def test_a_small_last_batch_an_empty_one_and_nan_are_no_spikes():
    losses = falling_losses()
    losses[300], losses[310], losses[320] = 5.0, 99.0, math.nan
    assert spike_warnings(losses, lambda step: {300: 1, 310: 0}.get(step, 64)) == []
