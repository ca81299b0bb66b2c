"""Tests `hpctrain.load` and `hpctrain predict` against the metrics of the runs themselves."""

from __future__ import annotations

import csv
import gzip
import shutil
import tracemalloc

import numpy as np
import pandas
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from typer.testing import CliRunner

import hpctrain
from hpctrain.analysis.predict import inputs
from hpctrain.cli.main import app
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import DataError, UsageError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.cluster.cluster import ROOT


def train(folder, data, model=None, **sections):
    tree = {
        "data": data | {"root": str(folder)},
        "model": model or {"kind": "mlp", "widths": [8], "dropout": 0.1},
        "lr": {"base": 0.05},
        "batch": {"batch_global": 16},
        "train": {"epochs": 2, "device": "cpu"},
        "record": {"progress": "none"},
    }
    loaded, options = load_config_from_dict(tree | sections), TrainCommandOptions(folder / "run")
    return run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[0]


def predict(run, source, *options, suffix="csv"):
    out = run.parent / f"predicted.{suffix}"
    argv = ["predict", str(run), str(source), "--out", str(out), *options]
    CliRunner().invoke(app, argv, catch_exceptions=False)
    return pandas.read_csv(out) if suffix == "csv" else np.load(out)


def make_table(rows, seed):
    rng = np.random.default_rng(seed)
    length, kind = rng.uniform(100, 900, rows).round(2), rng.choice(["oak", "stél"], rows)
    return pandas.DataFrame(
        {
            "length": length,
            "material": kind,
            "load": rng.integers(1, 9, rows),
            "sag": 3 * length + 500 * (kind == "oak"),
            "grade": np.where(length > 500, "=long", "short"),
        }
    )


@pytest.fixture(scope="module")
def beams(tmp_path_factory):
    """A regression run whose training file is gone, and its validation rows."""
    folder, table = tmp_path_factory.mktemp("beams"), make_table(40, 1)
    make_table(96, 0).to_csv(folder / "train.csv", index=False)
    table.to_csv(folder / "test.csv", index=False)
    data = {"kind": "table", "train": "train.csv", "test": "test.csv", "targets": "sag"}
    result = train(folder, data | {"leave_out": ["grade"]})
    (folder / "train.csv").unlink()
    return result, table


def test_a_regression_comes_in_its_own_units(beams):
    result, table = beams
    found = predict(result.folder, result.folder.parent / "test.csv")
    assert found.row.tolist() == list(range(1, 41))
    assert np.sqrt(np.mean((found.sag - table.sag) ** 2)) == pytest.approx(result.results["rmse"])


SAVED_AS = {
    "reordered.csv": lambda t, f: t[["load", "grade", "material", "length"]].to_csv(f),
    "excel.csv": lambda t, f: t.to_csv(f, sep=";", decimal=",", index=False, encoding="utf-8-sig"),
    "utf16.txt": lambda t, f: t.to_csv(f, sep="\t", index=False, encoding="utf-16"),
    "titled.csv.gz": lambda t, f: f.write_bytes(
        gzip.compress(f"Beams\n\n{t.to_csv(index=False)},,,,\n".replace("\n", "\r\n").encode())
    ),
    "decomposed.csv": lambda t, f: t.replace("stél", " ste\u0301l").to_csv(f, index=False),
    "table.parquet": lambda t, f: t.set_index("length").to_parquet(f),
}


@pytest.mark.parametrize("name", SAVED_AS)
def test_files_as_people_save_them(name, beams, tmp_path, monkeypatch):
    result, table = beams
    expected = predict(result.folder, result.folder.parent / "test.csv")
    monkeypatch.setattr(inputs, "_TABLE_ROWS", 7)
    SAVED_AS[name](table, tmp_path / name)
    pandas.testing.assert_frame_equal(predict(result.folder, tmp_path / name), expected)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("length,load\n1,2\n", "needs the column material, and the file has length, load"),
        ("length,material,load\n1,oak,2\n,oak,2\n", "length is empty or infinite in row 2"),
        ("length,material,load\n1 m,oak,2\n", 'length holds "1 m" in row 1.*Remove "m"'),
        ("length,material,load\n", "holds no samples"),
    ],
)
def test_a_bad_table_is_explained_and_nothing_is_written(text, message, beams, tmp_path):
    (tmp_path / "new.csv").write_text(text)
    with pytest.raises(DataError, match=message):
        predict(beams[0].folder, tmp_path / "new.csv", "--out", str(tmp_path / "out.csv"))
    assert [file.name for file in tmp_path.iterdir()] == ["new.csv"]


def test_unknown_categories_and_empty_cells_keep_their_rows(beams, tmp_path, monkeypatch):
    monkeypatch.setattr(inputs, "warn_user", (warnings := []).append)
    (tmp_path / "new.csv").write_text("length,material,load\n1,,2\n300,pine,2\n")
    found = predict(beams[0].folder, tmp_path / "new.csv", "--set", "data.drop_empty=true")
    assert found.sag.isna().tolist() == [True, False]
    assert 'material holds "pine" in row 2, but training knew only oak, stél' in warnings[0]


@pytest.mark.slow
def test_the_memory_does_not_grow_with_the_rows(beams, tmp_path, monkeypatch):
    monkeypatch.setattr(inputs, "_TABLE_ROWS", 1000)
    peaks = []
    for rows in (5_000, 5_000, 25_000):
        make_table(rows, 2).to_csv(tmp_path / "new.csv", index=False)
        argv = [beams[0].folder, tmp_path / "new.csv", "--out", tmp_path / "out.csv"]
        tracemalloc.start()
        CliRunner().invoke(app, ["predict", *map(str, argv)], catch_exceptions=False)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[2] < 1.3 * peaks[1]


def test_class_names_stay_text_and_the_best_model_loads(tmp_path):
    (table := make_table(64, 0)).to_csv(tmp_path / "all.csv", index=False)
    data = {"kind": "table", "train": "all.csv", "test": "all.csv", "targets": "grade"}
    result = train(tmp_path, data, {"kind": "logistic"}, evaluate={"keep_best": "accuracy"})
    found = predict(result.folder, tmp_path / "all.csv")
    is_right = found.grade == table.grade.replace("=long", "'=long")
    assert is_right.mean() == pytest.approx(result.results["accuracy"])
    loss = -np.log(found.probability.where(is_right, 1 - found.probability)).mean()
    assert loss == pytest.approx(result.results["loss"], rel=1e-5)
    state, module = torch.get_rng_state(), hpctrain.load(result.folder, weights="best")
    torch.testing.assert_close(module.state_dict(), load_file(result.folder / "best.safetensors"))
    assert not module.training
    assert torch.equal(state, torch.get_rng_state())


def test_arrays(tmp_path):
    x = np.random.default_rng(0).normal(size=(50, 3))
    np.save(tmp_path / "x.npy", x)
    np.save(tmp_path / "y.npy", y := x[:, :2] * 2)
    names = {"inputs": "x.npy", "targets": "y.npy", "test_inputs": "x.npy", "test_targets": "y.npy"}
    result = train(tmp_path, {"kind": "arrays", **names}, evaluate={"batch": 7})
    found = predict(result.folder, tmp_path / "x.npy", suffix="npy")
    assert np.sqrt(np.mean((found - y) ** 2)) == pytest.approx(result.results["rmse"], rel=1e-5)
    np.testing.assert_allclose(predict(result.folder, tmp_path / "x.npy").iloc[:, 1:], found, 1e-6)
    with pytest.raises(DataError, match=r"shape \(50, 2\).*float32 \(3,\)"):
        predict(result.folder, tmp_path / "y.npy")
    with pytest.raises(UsageError, match="this is the input"):
        predict(result.folder, tmp_path / "x.npy", "--out", str(tmp_path / "x.npy"))


def test_images(tmp_path):
    rng = np.random.default_rng(0)
    for number in range(24):
        folder = tmp_path / "images" / ("cat", "dog")[number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(0, 200 + 30 * (number % 2), (12, 14, 3), np.uint8)
        Image.fromarray(pixels).save(folder / f"{number:02}.png")
    data = {"kind": "images", "train": "images", "test": "images", "side": 8, "workers": 0}
    result = train(tmp_path, data, {"kind": "logistic"}, lr={"base": 0.001})
    (tmp_path / "images" / "broken.jpg").write_text("no image")
    found = predict(result.folder, tmp_path / "images")
    with open(tmp_path / "predicted.csv") as file:
        assert [*csv.reader(file)][:2] == [["file", "class", "probability"], ["broken.jpg", "", ""]]
    found = found[1:]
    is_right = found["class"] == found.file.str[:3]
    loss = -np.log(found.probability.where(is_right, 1 - found.probability)).mean()
    assert loss == pytest.approx(result.results["loss"], rel=1e-5)


def test_a_run_without_a_description_reads_its_training_data(tmp_path):
    (table := make_table(64, 0)).to_csv(tmp_path / "all.csv", index=False)
    data = {"kind": "table", "train": "all.csv", "targets": "sag", "leave_out": ["grade"]}
    run = train(tmp_path, data).folder
    expected = predict(run, tmp_path / "all.csv")
    (run / "data_spec.json").unlink()
    table[table.columns[::-1]].to_csv(tmp_path / "new.csv", index=False)
    pandas.testing.assert_frame_equal(predict(run, tmp_path / "new.csv"), expected)


def test_released_runs(tmp_path):
    run = shutil.copytree(ROOT / "tests/released/ef64b50/diloco", tmp_path / "run")
    assert hpctrain.load(run)(torch.zeros(2, 1, 8, 8)).shape == (2, 10)
    with pytest.raises(UsageError, match="has no best model"):
        hpctrain.load(run, weights="best")
    with pytest.raises(UsageError, match='this one has "digits"'):
        predict(run, "new.csv")
    with pytest.raises(UsageError, match="trained by a script"):
        hpctrain.load(ROOT / "tests/released/ef64b50/exchange-topk")


def test_a_released_table_run_predicts_what_its_release_did(tmp_path):
    """Its table has text, and codes such as 01 that are numbers in one column and not in others."""
    released = ROOT / "tests/released/3d784f8"
    run = shutil.copytree(released / "table", tmp_path / "run")
    expected = pandas.read_csv(released / "predictions/predicted.csv")
    found = predict(run, released / "predictions/new.csv")
    pandas.testing.assert_frame_equal(found, expected, rtol=1e-5)
