"""Tests the non-IID partitions and the train/validation split."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import Digits, Synthetic
from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.non_iid_partition import (
    partition_by_label,
    partition_dataset,
    partition_dirichlet,
    train_test_split,
)
from hpctrain.errors import ConfigError, DataError
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP

LABELS = st.lists(st.integers(0, 5), min_size=1, max_size=80).map(np.array)


@given(labels=LABELS, size=st.integers(1, 8), alpha=st.sampled_from([1e-3, 0.1, 1.0, 100.0]))
def test_every_sample_is_in_exactly_one_part(labels, size, alpha):
    for parts in (
        partition_by_label(labels, len(labels), size),
        partition_by_label(None, len(labels), size),
        partition_dirichlet(labels, size, alpha, 3),
    ):
        assert len(parts) == size
        assert sorted(np.concatenate(parts).tolist()) == list(range(len(labels)))


def test_partition_by_label_gives_equal_contiguous_label_ranges():
    labels = np.random.default_rng(0).integers(0, 10, 1000)
    parts = partition_by_label(labels, 1000, 5)
    assert [len(part) for part in parts] == [200] * 5
    bounds = [(labels[part].min(), labels[part].max()) for part in parts]
    assert all(a[1] <= b[0] for a, b in zip(bounds, bounds[1:], strict=False))


def test_dirichlet_alpha_controls_the_label_skew():
    labels = np.arange(20_000) % 10

    def spread(alpha: float) -> float:
        """Standard deviation over ranks of a class's share: 0 = all ranks alike."""
        parts = partition_dirichlet(labels, 4, alpha, 0)
        counts = np.array([np.bincount(labels[part], minlength=10) for part in parts])
        return float((counts / 2000).std(0).mean())

    # A Dirichlet share of 4 ranks has variance 3/16 / (4·alpha + 1).
    for alpha in (0.1, 1.0, 10.0):
        assert spread(alpha) == pytest.approx((3 / 16 / (4 * alpha + 1)) ** 0.5, rel=0.35)
    assert spread(1e6) < 0.01


def test_parts_depend_on_the_seed_alone():
    labels = np.arange(500) % 7
    first, again, other = (partition_dirichlet(labels, 3, 0.5, seed) for seed in (1, 1, 2))
    assert all(np.array_equal(a, b) for a, b in zip(first, again, strict=True))
    assert not all(np.array_equal(a, b) for a, b in zip(first, other, strict=True))


def test_dirichlet_needs_labels():
    floats = InMemoryArrayDataset(np.zeros((4, 2), np.float32), np.zeros((4, 1), np.float32))
    source = Digits(partition="dirichlet", alpha=1.0)
    with pytest.raises(ConfigError, match="these data have none"):
        partition_dataset(source, floats, 2, 0)


def test_partition_dataset_applies_the_configured_partition():
    samples = InMemoryArrayDataset(np.zeros((6, 2), np.float32), np.array([1, 0, 1, 0, 1, 0]))
    assert partition_dataset(Digits(), samples, 2, 0) is None
    parts = partition_dataset(Digits(partition="shard"), samples, 2, 0)
    assert parts is not None
    assert [part.tolist() for part in parts] == [[1, 3, 5], [0, 2, 4]]
    source = Synthetic(partition="dirichlet", alpha=0.5)
    parts = partition_dataset(source, samples, 2, 0)
    expected = partition_dirichlet(samples.targets, 2, 0.5, 0)
    assert parts is not None
    assert [p.tolist() for p in parts] == [p.tolist() for p in expected]


def test_the_schedule_length_counts_the_smaller_batches_of_exhausted_shards():
    tree = MLP | {"data": {"kind": "digits", "partition": "dirichlet", "alpha": 0.1}}

    def body(comm):
        with build_or_resume_trainer(
            load_config_from_dict(tree), ProcessGroupInfo(comm), TrainCommandOptions(dry_run=True)
        ) as trainer:
            consumed = sum(trainer.ctx.loader.next_batch(50).batch_global for _ in range(30))
            return trainer.ctx.clock.total_samples, consumed

    (schedule, consumed), _ = run_threads(2, body)
    assert schedule == consumed < 30 * 50


def test_the_train_test_split_is_stratified_and_deterministic():
    labels = np.array([0] * 50 + [1] * 30 + [2] * 20)
    train, test = train_test_split(labels, 100, 0.2)
    assert np.bincount(labels[test]).tolist() == [10, 6, 4]
    assert sorted([*train, *test]) == list(range(100))
    assert np.array_equal(test, train_test_split(labels, 100, 0.2)[1])


@pytest.mark.parametrize(("fraction", "amount"), [(0.1, "none"), (0.95, "all")])
def test_an_empty_training_or_validation_split_is_refused(fraction, amount):
    """Five samples of each class round to none of them, or to all."""
    labels = np.arange(10) % 2
    with pytest.raises(DataError, match=f"{fraction} of each class holds out {amount} of the 10"):
        train_test_split(labels, 10, fraction)
