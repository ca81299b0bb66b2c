"""The files of docs/guides/data-and-models.md do what the page says."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import numpy as np
import pandas
import pytest

import hpctrain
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


@pytest.mark.slow
def test_a_split_by_patient_trains_with_class_weights(folder):
    rows = [f"{n % 20:03},{n % 7},{'ill' if n % 7 == 0 else 'healthy'}\n" for n in range(140)]
    (folder / "visits.csv").write_text("patient,level,diagnosis\n" + "".join(rows))
    split = runpy.run_path("split.py")
    held_out = set(split["patients"])
    for name, is_held_out in (("train.csv", False), ("valid.csv", True)):
        kept = (folder / name).read_text().splitlines(keepends=True)[1:]
        assert kept == [row for row in rows if (row[:3] in held_out) == is_held_out]

    settings = [
        'data={kind="table", train="train.csv", test="valid.csv", targets="diagnosis"}',
        'data.leave_out=["patient"]',
        'data.classes=["healthy", "ill"]',
        'model={kind="weighted:Weighted", args={weights=[1.0, 5.0]}}',
        "train.epochs=1",
    ]
    loss = train(folder / "table.toml", *settings)["loss"]
    predicted = pandas.DataFrame(hpctrain.predict(folder / "table.run", "valid.csv"))
    truth = pandas.read_csv("valid.csv").diagnosis
    probability = predicted.probability.where(
        predicted.diagnosis == truth, 1 - predicted.probability
    )
    weights = np.where(truth == "ill", 5.0, 1.0)
    assert loss == pytest.approx(np.mean(-weights * np.log(probability)), rel=1e-4)
