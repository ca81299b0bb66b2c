"""Tests that a table is encoded with exact values, in little memory and only within its limits."""

from __future__ import annotations

import json
import tracemalloc
from unittest.mock import Mock

import numpy as np
import pandas
import pytest

from hpctrain.analysis.predict import inputs
from hpctrain.data import NamedColumns, shared_memory
from hpctrain.data.sources import csv_sniffer, table_encoding, tabular
from hpctrain.errors import DataError
from tests.support.data_files import load


def write_table(folder, n_rows, n_numbers, n_towns):
    """Return the configuration of a Parquet table, and its inputs as a float64 matrix."""
    rng = np.random.default_rng(0)
    numbers = rng.normal(3, 100, (n_rows, n_numbers))
    frame = pandas.DataFrame(numbers).add_prefix("x").assign(y=rng.normal(size=n_rows))
    towns = np.arange(n_rows) % max(n_towns, 1)
    if n_towns:
        frame["town"] = [chr(0x4E00 + town) for town in towns]
    path = str(folder / "table.parquet")
    frame.to_parquet(path)
    config = NamedColumns(train=path, test=path, targets="y")
    return config, np.hstack([numbers, towns[:, None] == np.arange(n_towns)])


def read_for_prediction(config, data, folder):
    trained = config.model_copy(update=data.found)
    return inputs._read_table(trained, folder / "table.parquet", data, [])


def forbid(*_, **__):
    pytest.fail("the work began before its limit was checked")


@pytest.mark.parametrize(("n_numbers", "n_towns"), [(1, 0), (2, 0), (5, 0), (2, 7), (0, 13)])
def test_blocks_give_the_bits_of_the_whole_matrix(n_numbers, n_towns, tmp_path, monkeypatch):
    monkeypatch.setattr(table_encoding, "_BLOCK_VALUES", 1)
    config, matrix = write_table(tmp_path, 300, n_numbers, n_towns)
    data = load(config)
    assert data.found["mean"] == matrix.mean(0).tolist()
    assert data.found["std"] == matrix.std(0).tolist()
    expected = ((matrix - matrix.mean(0)) / matrix.std(0)).astype(np.float32).tobytes()
    assert data.train.inputs.tobytes() == data.test.inputs.tobytes() == expected
    [batch] = read_for_prediction(config, data, tmp_path)
    assert batch.inputs.numpy().tobytes() == expected


@pytest.mark.slow
def test_one_hot_encoding_allocates_its_result_once(tmp_path, monkeypatch):
    monkeypatch.setattr(table_encoding, "_BLOCK_VALUES", 1 << 15)
    config, matrix = write_table(tmp_path, 4000, 1, 500)
    split_bytes = 4 * matrix.size
    load(config)  # Imports must not count.
    tracemalloc.start()
    try:
        data = load(config)
        held, training_peak = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        next(read_for_prediction(config, data, tmp_path))
        _, prediction_peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert training_peak < 2.5 * split_bytes  # There are two splits.
    # tracemalloc does not see the result, which is a tensor.
    assert prediction_peak - held < 0.5 * split_bytes


@pytest.mark.parametrize(
    ("module", "name", "value", "message"),
    [
        (tabular, "MAX_COLUMNS", 5, "more than 5 inputs, the limit"),
        (shared_memory, "available_memory_bytes", lambda: 100, "the dataset needs"),
    ],
)
def test_a_limit_is_checked_before_encoding(module, name, value, message, tmp_path, monkeypatch):
    config, _ = write_table(tmp_path, 60, 2, 4)
    monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(table_encoding.EncodedColumn, "compute", forbid)
    with pytest.raises(DataError, match=message):
        load(config)


def test_parquet_columns_are_counted_before_the_rows_are_read(tmp_path, monkeypatch):
    config, _ = write_table(tmp_path, 60, 3, 0)
    monkeypatch.setattr(csv_sniffer, "MAX_COLUMNS", 3)
    selected = config.model_copy(update={"options": {"columns": ["x0", "y"]}})
    assert load(selected).spec.input_shape == (1,)
    monkeypatch.setattr(pandas, "read_parquet", forbid)
    with pytest.raises(DataError, match="has 4 columns, and the limit is 3"):
        load(config)


def test_json_keys_are_counted_before_the_table_is_built(tmp_path, monkeypatch):
    path = tmp_path / "table.jsonl"
    path.write_text("\n".join(json.dumps({f"x{row}": 1, "y": row}) for row in range(3)))
    monkeypatch.setattr(csv_sniffer, "MAX_COLUMNS", 3)
    monkeypatch.setattr(pandas, "DataFrame", forbid)
    with pytest.raises(DataError, match="has 4 columns, and the limit is 3"):
        load(NamedColumns(train=str(path), targets="y"))


def test_columns_of_numbers_are_not_parsed_one_by_one(tmp_path, monkeypatch):
    config, _ = write_table(tmp_path, 60, 30, 2)
    spy = Mock(wraps=tabular._parse_column)
    monkeypatch.setattr(tabular, "_parse_column", spy)
    load(config)
    assert [call.args[2].name for call in spy.call_args_list] == ["y", "town"]
