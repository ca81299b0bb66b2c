"""A pattern joins shards of token ids, as if they were one file."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from hpctrain.builders.data import inspect_files, load_datasets
from hpctrain.data.config import Text
from hpctrain.data.sources import token_id_file, token_shards
from hpctrain.data.spec import Samples
from hpctrain.errors import DataError
from hpctrain.transport.threads import run_threads
from tests.support.data_files import load

IDS = np.random.default_rng(0).integers(0, 5000, 20_000, "<u2")


def text(folder: Path, train: str = "ids*.bin", **keys: Any) -> Text:
    keys |= {"tokens": "uint16", "vocabulary_size": 5000, "context": 50}
    return Text(root=str(folder), train=train, **keys)


def read_all(samples: Samples) -> list[Any]:
    return [part.tolist() for part in samples.batch(np.arange(len(samples))[::-1], 1)]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A hundred raw shards."""
    for number, ids in enumerate(np.split(IDS, 100)):
        ids.tofile(tmp_path / f"ids{number}.bin")
    return tmp_path


@pytest.mark.parametrize("has_test", [False, True])
@pytest.mark.parametrize("limit", [None, 7])
def test_shards_with_their_own_headers_are_joined_in_natural_order(has_test, limit, tmp_path):
    IDS.tofile(tmp_path / "whole.bin")
    cuts = [0, 3, 4, 4, 300, 900, 901, 5000, 9000, 17_990, 18_100, 20_000]
    for number, ids in enumerate(np.split(IDS, cuts)):
        with open(tmp_path / f"ids{number}.bin", "wb") as file:
            if number % 3 == 1:
                np.save(file, ids.astype(">u2"))
                continue
            if number % 3 == 2:
                np.array([20240520, 1, len(ids), *[0] * 253], "<i4").tofile(file)
            ids.tofile(file)
    whole, joined = (
        load(text(tmp_path, name, test=name * has_test, limit_train=limit))
        for name in ("whole.bin", "ids*.bin")
    )
    assert read_all(joined.train) == read_all(whole.train)
    assert read_all(joined.test) == read_all(whole.test)


def test_one_rank_inspects_the_shards_and_reads_blocks_of_only_a_few(folder):
    def spy(module: Any, name: str) -> Any:
        return patch.object(module, name, wraps=getattr(module, name))

    with (
        spy(token_shards, "open_token_id_file") as inspected,
        spy(token_id_file, "read_spread_blocks") as sampled,
        spy(token_shards, "_map_token_file") as mapped,
    ):
        run_threads(3, lambda comm: load_datasets(inspect_files(text(folder), comm), comm, 0))
    assert (inspected.call_count, sampled.call_count, mapped.call_count) == (100, 16, 6)


def test_threads_share_a_few_open_shards(folder, monkeypatch):
    monkeypatch.setattr(token_shards, "_MAX_OPEN_SHARDS", 2)
    train = load(text(folder)).train
    open_before = len(os.listdir("/dev/fd"))
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(read_all, [train] * 4)) == [read_all(train)] * 4
    assert len(os.listdir("/dev/fd")) <= open_before + 2


def test_a_folder_of_shards_is_refused_with_the_pattern_to_use(folder):
    with pytest.raises(DataError, match=r'is a folder.*/\*\.bin"'):
        load(text(folder, str(folder)))


@pytest.mark.parametrize(
    ("ids", "message"),
    [(IDS.astype("<u4"), "seems to hold uint32"), (IDS + 100, "holds the token id 50")],
)
def test_invalid_ids_in_a_later_shard_are_reported_with_its_name(ids, message, folder):
    ids.tofile(folder / "ids50.bin")
    with pytest.raises(DataError, match=f"ids50.bin: {message}"):
        read_all(load(text(folder)).train)


@pytest.mark.parametrize("name", ["ids90.bin", "ids95.bin"], ids=["open", "closed"])
def test_a_shard_truncated_during_the_run_is_named_in_the_error(name, folder):
    data = load(text(folder))
    os.truncate(folder / name, 10)
    with pytest.raises(DataError, match=name):
        read_all(data.test)


def test_validation_detects_a_truncated_token_file(tmp_path):
    IDS.tofile(tmp_path / "ids.bin")
    data = load(text(tmp_path, "ids.bin"))
    os.truncate(tmp_path / "ids.bin", IDS.nbytes - 2)
    with pytest.raises(DataError, match="became shorter"):
        read_all(data.test)
