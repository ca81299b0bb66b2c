"""Buckets partition the flat gradient, last parameters first."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from hpctrain.exchange.buckets import make_buckets, split_large_buckets

SIZES = st.lists(st.integers(0, 5000), min_size=1, max_size=30)


@given(SIZES, st.sampled_from([4, 8]), st.integers(1, 40_000))
def test_buckets_cover_every_entry_once_in_reverse(sizes, itemsize, bucket_bytes):
    names = [f"p{i}" for i in range(len(sizes))]
    buckets = make_buckets(names, sizes, itemsize, bucket_bytes)
    stop = sum(sizes)
    covered = []
    for index, bucket in enumerate(buckets):
        assert bucket.index == index
        assert bucket.stop == stop
        assert bucket.stop - bucket.start == sum(sizes[p] for p in bucket.parameters)
        if len(bucket.parameters) > 1:
            assert (bucket.stop - bucket.start) * itemsize <= bucket_bytes
        stop = bucket.start
        covered += bucket.parameters
    assert stop == 0
    assert covered == list(reversed(range(len(sizes))))


def test_name_has_the_first_and_last_parameter():
    (bucket,) = make_buckets(["first", "middle", "last"], [1, 1, 1], 4, 1 << 20)
    assert bucket.name == "last..first"


def test_a_large_parameter_gets_a_separate_bucket():
    buckets = make_buckets(["a", "b", "c"], [10, 1000, 10], 4, 100)
    assert [bucket.parameters for bucket in buckets] == [(2,), (1,), (0,)]


@given(SIZES, st.sampled_from([4, 8]), st.integers(8, 40_000))
def test_parts_of_large_buckets_cover_them_in_equal_pieces(sizes, itemsize, bucket_bytes):
    unsplit = make_buckets([f"p{i}" for i in range(len(sizes))], sizes, itemsize, bucket_bytes)
    parts = split_large_buckets(unsplit, itemsize, bucket_bytes)
    assert [part.index for part in parts] == list(range(len(parts)))
    stop = sum(sizes)
    for part in parts:
        assert part.stop == stop
        assert (part.stop - part.start) * itemsize <= bucket_bytes
        stop = part.start
    assert stop == 0
    for bucket in unsplit:
        lengths = [p.stop - p.start for p in parts if p.parameters == bucket.parameters]
        assert sum(lengths) == bucket.stop - bucket.start
        assert max(lengths) - min(lengths) <= 1


def test_the_parts_of_a_split_bucket_are_numbered_in_their_names():
    (unsplit,) = make_buckets(["weight"], [10], 4, 20)
    assert [part.name for part in split_large_buckets([unsplit], 4, 20)] == [
        "weight, part 1 of 2",
        "weight, part 2 of 2",
    ]
