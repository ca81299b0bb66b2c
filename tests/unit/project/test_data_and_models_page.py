"""The files of docs/guides/data-and-models.md do what the page says."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from hpctrain.config.loader import load_config
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

PAGE = Path(__file__).parents[3] / "docs/guides/data-and-models.md"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """With the files that the page shows."""
    for name, text in re.findall(r"```\w+\n# (\w+\.\w+)\n(.*?)```", PAGE.read_text(), re.DOTALL):
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def train(file, *settings):
    run = load_config(file, ["record.progress=none", *settings])
    options = TrainCommandOptions(out=file.with_suffix(".run"))
    return run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), run, options))[
        0
    ].results


@pytest.mark.slow
def test_the_custom_data_and_model_example_trains(folder):
    assert train(folder / "mine.toml", "train.epochs=2")["accuracy"] > 0.85


@pytest.mark.slow
def test_the_table_example_trains_to_a_low_error(folder):
    draw = np.random.default_rng(0)
    rows = draw.normal(size=(400, 3)) * [1, 100, 0.01]
    prices = rows @ [50, 0.5, 5000]
    table = np.column_stack([rows, prices])
    np.savetxt(folder / "houses.csv", table, delimiter=",", header="size,age,tax,price")
    assert train(folder / "table.toml")["rmse"] < 0.3 * prices.std()
