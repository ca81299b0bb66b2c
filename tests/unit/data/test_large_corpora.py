"""Files of token ids are mapped, and the order of very many samples takes no memory."""

from __future__ import annotations

import gzip
import io
import tracemalloc

import numpy as np
import pytest
from pydantic import ValidationError

from hpctrain.builders.data import load_datasets
from hpctrain.data.config import Text
from hpctrain.data.loading import sampler
from hpctrain.data.loading.index_permutation import IndexPermutation
from hpctrain.data.loading.sampler import GlobalBatchSampler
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
        return run_threads(1, lambda comm: load_datasets(config, comm, 0))[0]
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
def test_common_token_file_formats_are_memory_mapped(tmp_path, tokens, content):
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
def test_a_malformed_token_file_is_refused(tmp_path, name, content, message):
    with pytest.raises(DataError, match=message):
        load(write(tmp_path / name, content), "uint16")


def zipf_ids(vocabulary_size: int, count: int = 4000) -> np.ndarray:
    return np.random.default_rng(0).zipf(1.2, count) % vocabulary_size


def npy_bytes(array: np.ndarray) -> bytes:
    np.save(file := io.BytesIO(), array)
    return file.getvalue()


IDS_16 = IDS.astype("<u2").tobytes()
PROSE = " ".join(f"{chr(97 + n % 26)}{n}{chr(97 + n % 23)}" for n in range(900)).encode()[:4000]
WRONG_FILES = {
    "32 as 16": (zipf_ids(50257).astype("<u4"), "uint16", 50257, 'set data.tokens = "uint32"'),
    "large 32 as 16": (zipf_ids(128256).astype("<u4"), "uint16", 128256, 'tokens = "uint32"'),
    "binary 32 as 16": (zipf_ids(2).astype("<u4"), "uint16", 2, 'set data.tokens = "uint32"'),
    "32 after padding": (
        np.pad(zipf_ids(500, 100_000), (100_000, 1)).astype("<u4"), "uint16", 500, "uint32 ids"
    ),
    "64 as 16": (zipf_ids(500).astype("<i8"), "uint16", 500, r'int64 .*astype\("uint16"\)'),
    "64 as 32": (zipf_ids(500).astype("<i8"), "uint32", 500, r'int64 .*astype\("uint32"\)'),
    "16 as 32": (zipf_ids(50257).astype("<u2"), "uint32", 50257, 'set data.tokens = "uint16"'),
    "odd 16 as 32": (zipf_ids(65, 999).astype("<u2"), "uint32", 65, 'set data.tokens = "uint16"'),
    "8 as 16": (zipf_ids(65).astype("u1"), "uint16", 65, 'set data.tokens = "byte"'),
    "text as 16": (PROSE, "uint16", 50257, "seems to hold text"),
    "short": (header(20240520) + IDS_16[:500], "uint16", 50257, "1,000 ids, .* 250, .*truncated"),
    "half a header": (header(20240520)[:500], "uint16", 50257, "holds 0, so it is truncated"),
    "joined": ((header(20240520) + IDS_16) * 2, "uint16", 50257, "2,512, as if shards were joined"),
    "short npy": (npy_bytes(IDS.astype("u2"))[:-8], "uint16", 50257, "it is truncated"),
    "joined npy": (npy_bytes(IDS.astype("u2")) * 2, "uint16", 50257, "numpy.concatenate"),
}  # fmt: skip


@pytest.mark.parametrize("name", WRONG_FILES)
def test_a_wrong_token_dtype_or_vocabulary_size_is_refused_with_the_remedy(tmp_path, name):
    content, tokens, vocabulary_size, message = WRONG_FILES[name]
    with pytest.raises(DataError, match=message):
        load(write(tmp_path / "a.bin", bytes(content)), tokens, vocabulary_size)


REAL_CORPORA = {
    "words": (zipf_ids(50257), 50257),
    "mostly padding": (np.pad(zipf_ids(500, 300).reshape(-1, 3), ((0, 0), (0, 509))), 500),
    "only padding": (np.zeros(4000), 500),
    "bytes": (np.frombuffer(PROSE, "u1"), 256),
    "bytes in a large vocabulary": (np.frombuffer(PROSE, "u1"), 50257),
    "two tokens": (zipf_ids(2), 2),
    "two tokens in turns": (np.arange(1, 4001) % 2, 2),
    "added tokens only": (zipf_ids(100) + 0xC430, 2**16),
    "separated by a small id": (np.c_[zipf_ids(50257), np.ones(4000)], 50257),
}


@pytest.mark.parametrize("tokens", ["uint16", "uint32"])
@pytest.mark.parametrize("name", REAL_CORPORA)
def test_unusual_but_valid_corpora_get_no_warning(tmp_path, name, tokens):
    ids, vocabulary_size = REAL_CORPORA[name]
    file = write(tmp_path / "a.bin", ids.astype(tokens).tobytes())
    assert not load(file, tokens, vocabulary_size).hint


def test_a_token_dtype_that_seems_wrong_gets_a_hint(tmp_path):
    ids = write(tmp_path / "a.bin", zipf_ids(50257).astype("<u2").tobytes())
    assert "seems to hold token ids" in load(ids, "byte", None).hint
    assert "no id above 65,535" in load(ids, "uint16", 128256).hint
    for content in (PROSE, zipf_ids(256).astype("u1").tobytes()):
        assert not load(write(tmp_path / "b.bin", content), "byte", None).hint


def test_a_large_id_late_in_the_file_is_found_in_its_batch(tmp_path, monkeypatch):
    monkeypatch.setattr("hpctrain.data.sources.text._CHECKED_AT_START", 8)
    data = load(write(tmp_path / "a.bin", IDS.astype("<u2").tobytes()), "uint16", 49000)
    with pytest.raises(DataError, match="a.bin: holds the token id 49800"):
        data.test.batch(np.array([23]), 0)


@pytest.mark.parametrize("keys", [{"tokens": "uint16"}, {"vocabulary_size": 9}])
def test_vocabulary_size_is_required_for_token_ids_and_refused_otherwise(keys):
    with pytest.raises(ValidationError, match="vocabulary_size"):
        Text(train="a.bin", **keys)


@pytest.mark.parametrize("n", [1, 2, 3, 16, 17, 1000, 4097])
def test_a_lazy_permutation_has_every_sample_once(n):
    order = IndexPermutation(n, np.random.default_rng(n))
    assert sorted(order[:]) == list(range(n))
    assert order[n // 3 : n // 2].tolist() == order[:][n // 3 : n // 2].tolist()


def test_neighbors_in_a_lazy_permutation_are_spread_uniformly():
    n = 500_000_000
    values = IndexPermutation(n, np.random.default_rng(0))[:40_000]
    pairs = np.bincount(values[::2] * 8 // n * 8 + values[1::2] * 8 // n, minlength=64)
    assert ((pairs - pairs.mean()) ** 2 / pairs.mean()).sum() < 110  # chi-squared, 63 degrees


def test_shuffling_half_a_billion_samples_takes_little_memory():
    tracemalloc.start()
    try:
        whole = GlobalBatchSampler(500_000_000, 0, 0, 1).next_batch_indices(64).indices
        assert tracemalloc.get_traced_memory()[1] < 1e7
    finally:
        tracemalloc.stop()
    parts = [GlobalBatchSampler(500_000_000, 0, r, 4).next_batch_indices(64) for r in range(4)]
    assert np.concatenate([part.indices for part in parts]).tolist() == whole.tolist()


@pytest.mark.parametrize("limit_before", [10, 1000])
def test_a_resumed_run_keeps_its_shuffling_algorithm(monkeypatch, limit_before):
    monkeypatch.setattr(sampler, "MAX_SHUFFLED", limit_before)
    first = GlobalBatchSampler(100, 0, 0, 1)
    first.next_batch_indices(8)
    monkeypatch.setattr(sampler, "MAX_SHUFFLED", 10)
    resumed = GlobalBatchSampler(100, 0, 0, 1)
    resumed.next_batch_indices(8)
    resumed.load_state(first.state())
    for _ in range(20):
        assert (resumed.next_batch_indices(8).indices == first.next_batch_indices(8).indices).all()
