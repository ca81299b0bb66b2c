"""Tests the global batch sampler: coverage, resume, shards and minimum batch sizes."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from hpctrain.data.loading.sampler import (
    GlobalBatchSampler,
    RankSampleIndices,
    SamplerPosition,
    eval_batch_indices,
)
from hpctrain.data.non_iid_partition import partition_dirichlet
from hpctrain.errors import ConfigError

pytestmark = pytest.mark.slow

SIZES = st.integers(1, 8)
BATCHES = st.lists(st.integers(1, 40), min_size=1, max_size=12)
COUNTS = st.integers(1, 60)


def make_samplers(n: int, size: int, seed: int = 3, shards: Sequence[np.ndarray] | None = None):
    return [GlobalBatchSampler(n, seed, rank, size, shards) for rank in range(size)]


def step(
    ranks: list[GlobalBatchSampler], batch_global: int, left: int | None = None
) -> list[RankSampleIndices]:
    """One step on every rank; what must be equal on all ranks is compared."""
    slices = [sampler.next_batch_indices(batch_global, left) for sampler in ranks]
    assert len({(s.epoch, s.batch_global, s.starts_epoch) for s in slices}) == 1
    assert len({sampler.position for sampler in ranks}) == 1
    assert slices[0].batch_global == sum(len(s.indices) for s in slices)
    assert 1 <= slices[0].batch_global <= batch_global
    return slices


def concat_indices(slices: list[RankSampleIndices]) -> list[int]:
    return [int(i) for s in slices for i in s.indices]


def uneven_shards(n: int, size: int, seed: int) -> list[np.ndarray]:
    """Every sample in exactly one shard; some may be empty."""
    owner = np.random.default_rng(seed).integers(0, size, n)
    return [np.flatnonzero(owner == rank).astype(np.uint32) for rank in range(size)]


@given(n=COUNTS, batch=st.integers(8, 40), left=st.one_of(st.none(), st.integers(1, 60)))
def test_the_last_batch_has_the_minimum_size(n, batch, left):
    sampler, consumed = GlobalBatchSampler(n, 3, 0, 2), []
    sampler.min_last_batch = 4
    total = min(n, left or n)
    while sum(consumed) < total:
        consumed.append(
            sampler.next_batch_indices(
                batch, None if left is None else total - sum(consumed)
            ).batch_global
        )
    assert sum(consumed) == total
    assert min(consumed) >= min(4, total)


@given(n=COUNTS, first=BATCHES, steps=st.integers(0, 20), batch=st.integers(1, 40))
def test_sample_counts_of_future_steps_are_exact(n, first, steps, batch):
    sampler = GlobalBatchSampler(n, 3, 0, 1)
    for other in first:
        sampler.next_batch_indices(other)
    foretold = sampler.samples_in_next_steps(steps, batch)
    assert foretold == sum(sampler.next_batch_indices(batch).batch_global for _ in range(steps))


@given(n=COUNTS, size=SIZES, batches=BATCHES)
def test_every_sample_appears_once_per_epoch_for_any_batch_sizes(n, size, batches):
    ranks, consumed, epochs = make_samplers(n, size), [], 0
    number = 0
    while epochs < 2:
        slices = step(ranks, batches[number % len(batches)])
        number += 1
        assert slices[0].epoch == epochs
        assert slices[0].starts_epoch == (not consumed)
        consumed += concat_indices(slices)
        assert ranks[0].samples_seen == epochs * n + len(consumed)
        if len(consumed) == n:
            assert sorted(consumed) == list(range(n))
            consumed, epochs = [], epochs + 1
    assert ranks[0].position == SamplerPosition(2, 0)


@given(n=COUNTS, size=SIZES, batches=BATCHES)
def test_global_batches_do_not_depend_on_the_number_of_ranks(n, size, batches):
    single, many = make_samplers(n, 1), make_samplers(n, size)
    for batch_global in batches:
        assert concat_indices(step(many, batch_global)) == concat_indices(
            step(single, batch_global)
        )


@given(n=st.integers(8, 60), size=SIZES, batch_global=st.integers(1, 40))
def test_shares_differ_by_at_most_one_sample(n, size, batch_global):
    shares = [len(s.indices) for s in step(make_samplers(n, size), batch_global)]
    assert max(shares) - min(shares) <= 1


@given(n=COUNTS, before=SIZES, after=SIZES, batches=BATCHES, stop=st.integers(0, 12))
def test_the_sampler_resumes_at_any_step_on_another_number_of_ranks(
    n, before, after, batches, stop
):
    reference, first, second = (
        make_samplers(n, 1),
        make_samplers(n, before),
        make_samplers(n, after),
    )
    expected = [concat_indices(step(reference, b)) for b in batches]
    got = [concat_indices(step(first, b)) for b in batches[:stop]]
    for rank in second:
        rank.load_state(first[0].state())
    got += [concat_indices(step(second, b)) for b in batches[stop:]]
    assert got == expected


@given(n=COUNTS, size=SIZES, batch_global=st.integers(1, 40), left=st.integers(1, 200))
def test_samples_left_ends_a_run_exactly(n, size, batch_global, left):
    ranks, remaining = make_samplers(n, size), left
    while remaining:
        remaining -= step(ranks, batch_global, remaining)[0].batch_global
    assert ranks[0].samples_seen == left


@given(n=COUNTS, size=SIZES, batches=BATCHES, seed=st.integers(0, 9), left=st.integers(1, 200))
def test_shards_yield_every_sample_once_on_its_rank(n, size, batches, seed, left):
    shards = uneven_shards(n, size, seed)
    ranks = make_samplers(n, size, shards=shards)
    consumed: list[int] = []
    number = remaining = 0
    while ranks[0].position.epoch == 0:
        slices = step(ranks, batches[number % len(batches)])
        number += 1
        assert slices[0].starts_epoch == (not consumed)
        for rank, part in enumerate(slices):
            assert set(part.indices.tolist()) <= set(shards[rank].tolist())
        consumed += concat_indices(slices)
    assert sorted(consumed) == list(range(n))
    ranks, remaining = make_samplers(n, size, shards=shards), left
    while remaining:
        remaining -= step(ranks, 5, remaining)[0].batch_global
    assert ranks[0].samples_seen == left


@given(n=COUNTS, size=SIZES, batches=BATCHES, seed=st.integers(0, 9), stop=st.integers(0, 12))
def test_sharded_sampling_resumes_at_the_saved_position(n, size, batches, seed, stop):
    shards = uneven_shards(n, size, seed)
    reference, parts = make_samplers(n, size, shards=shards), make_samplers(n, size, shards=shards)
    expected = [[s.indices.tolist() for s in step(reference, b)] for b in batches]
    got = [[s.indices.tolist() for s in step(parts, b)] for b in batches[:stop]]
    fresh = make_samplers(n, size, shards=shards)
    for rank in fresh:
        rank.load_state(parts[0].state())
    got += [[s.indices.tolist() for s in step(fresh, b)] for b in batches[stop:]]
    assert got == expected


def test_ranks_with_equal_shards_take_equal_shares():
    shards = [np.arange(r * 12, r * 12 + 12, dtype=np.uint32) for r in range(4)]
    ranks = make_samplers(48, 4, shards=shards)
    assert [[len(s.indices) for s in step(ranks, 16)] for _ in range(3)] == [[4, 4, 4, 4]] * 3
    assert ranks[0].position == SamplerPosition(1, 0)


def test_a_rank_shuffles_its_shard_afresh_each_epoch_and_unlike_the_others():
    shards = [np.arange(0, 100, 2, dtype=np.uint32), np.arange(1, 100, 2, dtype=np.uint32)]
    ranks = make_samplers(100, 2, shards=shards)
    first, second = ([s.indices // 2 for s in step(ranks, 100)] for _ in range(2))
    orders_seen = [sampler.tolist() for sampler in (*first, *second)]
    assert len({tuple(sampler) for sampler in orders_seen}) == 4
    assert list(range(50)) not in orders_seen


def test_a_used_up_shard_shrinks_the_batch_and_is_counted():
    shards = [np.arange(2, dtype=np.uint32), np.arange(2, 12, dtype=np.uint32)]
    ranks = make_samplers(12, 2, shards=shards)
    shares = [[len(part.indices) for part in step(ranks, 4)] for _ in range(5)]
    assert shares == [[2, 2], [0, 2], [0, 2], [0, 2], [0, 2]]
    assert ranks[0].position == SamplerPosition(1, 0)
    assert [ranks[0].samples_in_next_steps(steps, 4) for steps in range(1, 8)] == [
        4,
        6,
        8,
        10,
        12,
        16,
        18,
    ]


def never_single_samplers(
    n: int, size: int, shards: Sequence[np.ndarray] | None = None
) -> list[GlobalBatchSampler]:
    ranks = make_samplers(n, size, shards=shards)
    for sampler in ranks:
        sampler.never_single = True
    return ranks


@given(n=st.integers(2, 60), size=SIZES, batches=BATCHES, left=st.integers(1, 200))
def test_never_single_gives_no_rank_a_batch_of_one_sample(n, size, batches, left):
    ranks, remaining, number = never_single_samplers(n, size), left, 0
    consumed: list[int] = []
    while remaining > 0:
        batch = batches[number % len(batches)]
        slices = [sampler.next_batch_indices(batch, remaining) for sampler in ranks]
        number += 1
        shares = [len(part.indices) for part in slices]
        assert 1 not in shares
        assert slices[0].batch_global == slices[0].batch_replica == sum(shares)
        assert sum(shares) <= max(3, batch)
        consumed += concat_indices(slices)
        remaining -= sum(shares)
    assert remaining in (0, -1)
    for epoch in range(len(consumed) // n):
        assert sorted(consumed[epoch * n : (epoch + 1) * n]) == list(range(n))


@given(
    n=st.integers(2, 60),
    size=SIZES,
    batches=BATCHES,
    seed=st.integers(0, 9),
    left=st.integers(1, 200),
)
@example(n=27, size=6, batches=[1], seed=4, left=1)
def test_no_rank_gets_a_single_sample_of_its_shard(n, size, batches, seed, left):
    shards = uneven_shards(n, size, seed)
    if 1 in map(len, shards):
        with pytest.raises(ConfigError, match='partition = "iid"'):
            never_single_samplers(n, size, shards)[0].check_no_batch_of_one(40)
        return
    ranks, remaining, number = never_single_samplers(n, size, shards), left, 0
    consumed: list[int] = []
    while remaining > 0:
        slices = [
            sampler.next_batch_indices(batches[number % len(batches)], remaining)
            for sampler in ranks
        ]
        number += 1
        assert 1 not in [len(part.indices) for part in slices]
        consumed += concat_indices(slices)
        remaining -= slices[0].batch_global
    assert remaining > -3 * size  # two samples per rank, or three at the end of its shard
    for epoch in range(len(consumed) // n):
        assert sorted(consumed[epoch * n : (epoch + 1) * n]) == list(range(n))


@given(n=st.integers(2, 60), size=SIZES, batches=BATCHES, sharded=st.booleans())
def test_never_single_leaves_other_steps_unchanged(n, size, batches, sharded):
    shards = uneven_shards(n, size, 1) if sharded else None
    plain, without = make_samplers(n, size, shards=shards), never_single_samplers(n, size, shards)
    for batch in batches:
        before = plain[0].position
        expected = [sampler.next_batch_indices(batch) for sampler in plain]
        rest = [sampler.compute_batch_range(sampler.position, 10**6) for sampler in plain]
        left = [
            len(o.indices_for_this_rank(step).indices) for o, step in zip(plain, rest, strict=True)
        ]
        ended = plain[0].position.epoch > before.epoch
        if 1 in [len(part.indices) for part in expected] or (1 in left and not ended):
            return
        actual = [sampler.next_batch_indices(batch) for sampler in without]
        assert [s.indices.tolist() for s in actual] == [s.indices.tolist() for s in expected]


@given(n=st.integers(2, 60), size=SIZES, steps=st.integers(0, 20), batch=st.integers(1, 40))
def test_sample_counts_are_exact_with_never_single(n, size, steps, batch):
    sampler = never_single_samplers(n, size)[0]
    sampler.next_batch_indices(7)
    foretold = sampler.samples_in_next_steps(steps, batch)
    assert foretold == sum(sampler.next_batch_indices(batch).batch_global for _ in range(steps))


def test_a_run_resumes_one_sample_before_the_end_of_an_epoch():
    (sampler,) = never_single_samplers(10, 1)
    assert sampler.next_batch_indices(9, 9).batch_global == 9
    assert sampler.next_batch_indices(9).batch_global == 2
    assert sampler.position == SamplerPosition(1, 0)


@pytest.mark.parametrize(("size", "least"), [(1, 2), (4, 8)])
def test_a_batch_of_less_than_two_for_each_rank_is_refused(size, least):
    (sampler, *_) = never_single_samplers(40, size)
    with pytest.raises(ConfigError, match=f"batch_global = {least - 1} .* set it to {least} or"):
        sampler.check_no_batch_of_one(least - 1)
    sampler.check_no_batch_of_one(least)
    with pytest.raises(ConfigError, match="limit_train"):
        never_single_samplers(1, size)[0].check_no_batch_of_one(8)


@given(n=st.integers(2, 40), size=SIZES, limit=st.integers(1, 12))
def test_validation_samples_are_evaluated_once_and_never_singly(n, size, limit):
    for never in (False, True):
        parts = [eval_batch_indices(n, r, size, limit, never_single=never) for r in range(size)]
        batches = [part.tolist() for rank in parts for part in rank]
        assert sum(batches, []) == list(range(n))
        assert not never or min(map(len, batches)) >= 2


def test_the_order_depends_only_on_epoch_and_seed():
    np.random.seed(1)  # noqa: NPY002 - must play no part
    first = concat_indices(step(make_samplers(50, 1, seed=0), 50))
    np.random.seed(2)  # noqa: NPY002
    sampler = GlobalBatchSampler(50, 0, 0, 1)
    assert sampler.next_batch_indices(50).indices.tolist() == first
    assert sampler.next_batch_indices(50).indices.tolist() != first
    assert concat_indices(step(make_samplers(50, 1, seed=1), 50)) != first


def test_the_order_of_old_checkpoints_stays_what_it_was():
    sampler = GlobalBatchSampler(10, 7, 0, 1)
    assert sampler.next_batch_indices(10).indices.tolist() == [9, 1, 2, 0, 7, 6, 4, 5, 3, 8]
    assert sampler.next_batch_indices(10).indices.tolist() == [3, 5, 7, 9, 6, 2, 0, 4, 8, 1]


def test_sample_indices_are_uint32():
    assert GlobalBatchSampler(1000, 0, 0, 1).next_batch_indices(10).indices.dtype == np.uint32


@pytest.mark.parametrize(("n", "seed", "wrong"), [(11, 0, "11 samples"), (10, 1, "seed 1")])
def test_state_with_another_seed_or_dataset_size_is_refused(n, seed, wrong):
    with pytest.raises(ConfigError, match=wrong):
        GlobalBatchSampler(10, 0, 0, 1).load_state(GlobalBatchSampler(n, seed, 0, 1).state())


def test_sharded_state_is_refused_with_other_ranks_or_another_partition():
    labels = np.arange(40) % 4
    two = make_samplers(40, 2, shards=partition_dirichlet(labels, 2, 1.0, 0))
    three = make_samplers(40, 3, shards=partition_dirichlet(labels, 3, 1.0, 0))
    with pytest.raises(ConfigError, match=r"2 fixed shards.*3 ranks; continue with 2 ranks"):
        three[0].load_state(two[0].state())
    other = make_samplers(40, 2, shards=partition_dirichlet(labels, 2, 0.5, 0))
    with pytest.raises(ConfigError, match=r"data\.alpha differs"):
        other[0].load_state(two[0].state())
    with pytest.raises(ConfigError, match=r"data\.partition"):
        make_samplers(40, 2)[0].load_state(two[0].state())


def test_an_empty_dataset_or_batch_is_refused():
    with pytest.raises(ConfigError, match="no samples"):
        GlobalBatchSampler(0, 0, 0, 1)
    with pytest.raises(ConfigError, match="at least one sample"):
        GlobalBatchSampler(5, 0, 0, 1).next_batch_indices(0)
    with pytest.raises(ConfigError, match="samples left = 0"):
        GlobalBatchSampler(5, 0, 0, 1).next_batch_indices(3, 0)


def test_an_epoch_starts_with_the_first_rank_that_has_samples():
    shards = [np.arange(0, dtype=np.uint32), np.arange(3, dtype=np.uint32)]
    ranks = make_samplers(3, 2, shards=shards)
    slices = [step(ranks, 1) for _ in range(3)]
    assert [s[0].starts_epoch for s in slices] == [True, False, False]
    assert [len(s[1].indices) for s in slices] == [1, 1, 1]
