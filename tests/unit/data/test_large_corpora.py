"""Files of token ids are mapped, and the order of very many samples takes no memory."""

from __future__ import annotations

import gzip
import tracemalloc

import numpy as np
import pytest
from pydantic import ValidationError

from hpctrain.data import sampler
from hpctrain.data.config import Text
from hpctrain.data.index_permutation import IndexPermutation
from hpctrain.data.sampler import GlobalBatchSampler
from hpctrain.errors import DataError
from hpctrain.transport.threads import RankError, run_threads

IDS = np.arange(1000) * 50


def header(magic: int) -> bytes:
    return np.array([magic, 1, len(IDS), *[0] * 253], "<i4").tobytes()


def write(path, content):
    if isinstance(content, bytes):
        path.write_bytes(content)
    else:
        with open(path, "wb") as file:
            np.save(file, content)
    return path


def load(path, tokens, vocabulary_size=50257):
    config = Text(train=str(path), tokens=tokens, vocabulary_size=vocabulary_size, context=4)
    try:
        return run_threads(1, lambda comm: config.load(comm, 0))[0]
    except RankError as error:
        raise error.__cause__ from None


@pytest.mark.parametrize(
    ("tokens", "content"),
    [
        ("uint16", IDS.astype("<u2").tobytes()),
        ("uint32", IDS.astype("<u4").tobytes()),
        ("uint16", header(20240520) + IDS.astype("<u2").tobytes()),
        ("uint32", header(20240801) + IDS.astype("<u4").tobytes()),
        ("uint16", IDS.astype(">u2")),
        ("uint32", IDS.astype(np.int32).reshape(10, 100)),
    ],
    ids=["raw 16", "raw 32", "header 16", "header 32", "big-endian npy", "npy of rows"],
)
def test_token_ids_are_mapped_as_people_save_them(tmp_path, tokens, content):
    data = load(write(tmp_path / "ids.bin", content), tokens)
    assert isinstance(data.train.tokens, np.memmap)
    assert data.spec.n_outputs == 50257
    assert data.train.tokens.tolist() == IDS[:900].tolist()
    inputs, targets = data.test.batch(np.array([1]), 0)
    assert (inputs.tolist(), targets.tolist()) == ([IDS[904:908].tolist()], [IDS[905:909].tolist()])


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.bin", IDS.astype("<u2").tobytes()[:-1], "no multiple of 2 bytes"),
        ("a.bin", header(20240801) + bytes(4000), 'set data.tokens = "uint32"'),
        ("a.npy", IDS, "holds int64"),
        ("a.bin.gz", gzip.compress(bytes(4000), mtime=0), "unpack the file first"),
        ("a.bin", (IDS + 9999).astype("<u2").tobytes(), "token id 54949, but the vocabulary has"),
    ],
    ids=["truncated", "other header", "other type", "compressed", "large id"],
)
def test_a_file_that_does_not_fit_is_refused(tmp_path, name, content, message):
    with pytest.raises(DataError, match=message):
        load(write(tmp_path / name, content), "uint16")


def test_a_large_id_late_in_the_file_is_found_in_its_batch(tmp_path, monkeypatch):
    monkeypatch.setattr("hpctrain.data.sources.text._CHECKED_AT_START", 8)
    data = load(write(tmp_path / "a.bin", IDS.astype("<u2").tobytes()), "uint16", 49000)
    with pytest.raises(DataError, match="a.bin: holds the token id 49800"):
        data.test.batch(np.array([23]), 0)


@pytest.mark.parametrize("keys", [{"tokens": "uint16"}, {"vocabulary_size": 9}])
def test_token_ids_and_only_they_need_the_size_of_the_vocabulary(keys):
    with pytest.raises(ValidationError, match="vocabulary_size"):
        Text(train="a.bin", **keys)


@pytest.mark.parametrize("n", [1, 2, 3, 16, 17, 1000, 4097])
def test_a_computed_order_has_every_sample_once(n):
    order = IndexPermutation(n, np.random.default_rng(n))
    assert sorted(order[:]) == list(range(n))
    assert order[n // 3 : n // 2].tolist() == order[:][n // 3 : n // 2].tolist()


def test_neighbors_in_a_computed_order_are_spread_over_all_samples():
    n = 500_000_000
    values = IndexPermutation(n, np.random.default_rng(0))[:40_000]
    pairs = np.bincount(values[::2] * 8 // n * 8 + values[1::2] * 8 // n, minlength=64)
    assert ((pairs - pairs.mean()) ** 2 / pairs.mean()).sum() < 110  # chi-squared, 63 degrees


def test_no_rank_holds_the_order_of_half_a_billion_samples():
    tracemalloc.start()
    try:
        whole = GlobalBatchSampler(500_000_000, 0, 0, 1).next_batch_indices(64).indices
        assert tracemalloc.get_traced_memory()[1] < 1e7
    finally:
        tracemalloc.stop()
    parts = [GlobalBatchSampler(500_000_000, 0, r, 4).next_batch_indices(64) for r in range(4)]
    assert np.concatenate([part.indices for part in parts]).tolist() == whole.tolist()


@pytest.mark.parametrize("limit_before", [10, 1000])
def test_a_resumed_run_keeps_the_kind_of_order_that_it_began_with(monkeypatch, limit_before):
    monkeypatch.setattr(sampler, "MAX_SHUFFLED", limit_before)
    first = GlobalBatchSampler(100, 0, 0, 1)
    first.next_batch_indices(8)
    monkeypatch.setattr(sampler, "MAX_SHUFFLED", 10)
    resumed = GlobalBatchSampler(100, 0, 0, 1)
    resumed.next_batch_indices(8)
    resumed.load_state(first.state())
    for _ in range(20):
        assert (resumed.next_batch_indices(8).indices == first.next_batch_indices(8).indices).all()
