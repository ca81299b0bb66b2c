"""Tests `hpctrain.load` and `hpctrain predict` against the metrics of the runs themselves."""

from __future__ import annotations

import csv
import gzip
import shutil
import sys
import tracemalloc
import types

import numpy as np
import pandas
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from torch import nn
from typer.testing import CliRunner

import hpctrain
from hpctrain.analysis.predict import inputs
from hpctrain.cli.main import app
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.errors import DataError, UsageError
from hpctrain.runs.model_export import write_model_safetensors
from hpctrain.runs.saved_model import SavedModel
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.stored_runs import stored_path


def train(folder, data, model=None, resume="never", **sections):
    tree = {
        "data": data | {"root": str(folder)},
        "model": model or {"kind": "mlp", "widths": [8], "dropout": 0.1},
        "lr": {"base": 0.05},
        "batch": {"batch_global": 16},
        "train": {"epochs": 2, "device": "cpu"},
        "record": {"progress": "none"},
    }
    loaded, options = (
        load_config_from_dict(tree | sections),
        TrainCommandOptions(folder / "run", resume),
    )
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


def test_regression_predictions_are_in_the_units_of_the_target(beams):
    result, table = beams
    found = predict(result.folder, result.folder.parent / "test.csv")
    assert found.row.tolist() == list(range(1, 41))
    assert np.sqrt(np.mean((found.sag - table.sag) ** 2)) == pytest.approx(result.results["rmse"])


def test_a_pattern_of_tables_is_predicted_like_one_table(beams, tmp_path):
    result, table = beams
    table[:25].to_parquet(tmp_path / "2.parquet")
    table[25:].to_parquet(tmp_path / "10.parquet")
    expected = predict(result.folder, result.folder.parent / "test.csv")
    pandas.testing.assert_frame_equal(predict(result.folder, tmp_path / "*.parquet"), expected)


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


@pytest.mark.slow
@pytest.mark.parametrize("name", SAVED_AS)
def test_common_table_file_formats_give_the_same_predictions(name, beams, tmp_path, monkeypatch):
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


def test_a_run_that_knows_garbled_categories_still_recognizes_them(tmp_path):
    table = make_table(32, 0)
    table.to_csv(tmp_path / "new.csv", index=False)
    table.replace("stél", "stÃ©l").to_csv(tmp_path / "garbled.csv", index=False)
    data = {"kind": "table", "train": "garbled.csv", "targets": "sag"}
    run = train(tmp_path, data | {"options": {"encoding": "cp1252"}}).folder
    expected = predict(run, tmp_path / "garbled.csv")
    pandas.testing.assert_frame_equal(predict(run, tmp_path / "new.csv"), expected)


def test_kept_cells_are_copied_and_escaped_in_every_chunk(beams, tmp_path, monkeypatch):
    monkeypatch.setattr(inputs, "_TABLE_ROWS", 2)
    ids = ["01", "02", "NA", "-4", "a", "=1+1", "", "null", "b;@c"]
    rows = "".join(f"{name},300,oak,2\n" for name in ids)
    (tmp_path / "new.csv").write_text(f"id,length,material,load\n{rows}")
    predict(beams[0].folder, tmp_path / "new.csv", "--keep", "id")
    _, *lines = (beams[0].folder.parent / "predicted.csv").read_text().splitlines()
    expected = ["01", "02", "NA", "-4", "a", "'=1+1", "", "null", "b;'@c"]
    assert [line.split(",")[1] for line in lines] == expected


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


def test_arrays_are_predicted_and_a_wrong_shape_is_refused(tmp_path):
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


def test_an_image_folder_is_predicted_and_unsupported_files_are_skipped(tmp_path, monkeypatch):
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

    monkeypatch.setattr(inputs, "warn_user", (warnings := []).append)
    (tmp_path / "new").mkdir()
    for name in ("a.png", "b.jfif", "c.heic"):
        shutil.copy(tmp_path / "images/cat/00.png", tmp_path / "new" / name)
    first, second = hpctrain.predict(result.folder, tmp_path / "new")
    assert second == pytest.approx(first | {"file": "b.jfif"})
    assert "1 file(s) are skipped: c.heic" in warnings[0]


def test_a_run_without_a_data_spec_rebuilds_it_from_its_training_data(tmp_path):
    (table := make_table(64, 0)).to_csv(tmp_path / "all.csv", index=False)
    data = {"kind": "table", "train": "all.csv", "targets": "sag", "leave_out": ["grade"]}
    run = train(tmp_path, data).folder
    expected = predict(run, tmp_path / "all.csv")
    (run / "data_spec.json").unlink()
    table[table.columns[::-1]].to_csv(tmp_path / "new.csv", index=False)
    pandas.testing.assert_frame_equal(predict(run, tmp_path / "new.csv"), expected)


def test_the_python_api_returns_the_rows_of_the_command_and_kept_columns(beams, tmp_path):
    (new := tmp_path / "new.csv").write_text(
        "id,length,material,load,sag\n007,300.50,oak,2,1\n,,,,\nNA,400,oak,3,\n"
    )
    rows = hpctrain.predict(beams[0].folder, new, keep=["id", "length", "sag"])
    found = predict(beams[0].folder, new, "--keep", "id", "--keep", "length", "--keep", "sag")
    assert [*found] == [*rows[0]] == ["row", "id", "length", "sag_input", "sag"]
    assert [row.pop("sag") for row in rows] == pytest.approx(found.sag.tolist(), rel=1e-8)
    assert [[*row.values()] for row in rows] == [[1, "007", "300.50", "1"], [3, "NA", "400", ""]]
    with pytest.raises(UsageError, match="--keep name: .* has only id, length"):
        hpctrain.predict(beams[0].folder, new, keep=["name"])


def write_codes(folder):
    rows = [f"{n % 3 + 1:02},{n % 7}.5,{('01.1', '01.10', '007')[n % 3]}\n" for n in range(48)]
    (folder / "all.csv").write_text("code,x,y\n" + "".join(rows))
    data = {"kind": "table", "train": "all.csv", "test": "all.csv", "targets": "y"}
    return data | {"task": "classification"}


def assert_predicts_as_validated(result, classes):
    rows = hpctrain.predict(result.folder, result.folder.parent / "all.csv")
    is_right = [row["y"] == classes[n % 3] for n, row in enumerate(rows)]
    assert np.mean(is_right) == result.results["accuracy"] == 1
    loss = -np.log([row["probability"] for row in rows]).mean()
    assert loss == pytest.approx(result.results["loss"], rel=1e-4)


@pytest.mark.parametrize("listed", [["01", "02", "03"], ["1", "2", "3"]])
def test_category_codes_are_parsed_alike_in_training_and_prediction(listed, tmp_path):
    data = write_codes(tmp_path) | {"words": {"code": listed}}
    result = train(tmp_path, data, {"kind": "logistic"}, lr={"base": 0.5})
    assert_predicts_as_validated(result, ["01.1", "01.10", "007"])


@pytest.mark.slow
@pytest.mark.parametrize("listed", [["01", "02", "3"], ["1", "2", "3"]])
def test_a_released_run_keeps_reading_codes_as_numbers(listed, tmp_path):
    data = write_codes(tmp_path) | {"words": {"code": listed}}
    sections = {"model": {"kind": "logistic"}, "lr": {"base": 0.5}}
    result = train(tmp_path, data | {"codes_as_numbers": True}, **sections)
    config = result.folder / "config.toml"
    config.write_text(config.read_text().replace("codes_as_numbers = true\n", ""))
    assert_predicts_as_validated(result, ["1.1", "1.1", "7"])
    for epochs in (3, 4):
        result = train(tmp_path, data, resume="auto", train={"epochs": epochs}, **sections)
        assert_predicts_as_validated(result, ["1.1", "1.1", "7"])
    has_warned = "in none of the categories" in (result.folder / "metrics.jsonl").read_text()
    assert has_warned == ("01" in listed)


class Features(nn.Module):
    """Has random features that it does not save, and a scale in its extra state."""

    launch = 0

    def __init__(self, spec, seeded=True, behavior=""):
        super().__init__()
        drawn = np.random.rand(3, 8) if seeded else np.full((3, 8), self.launch)  # noqa: NPY002
        self.features = torch.randn(3, 8) + torch.tensor(drawn).float()
        self.head, self.behavior = nn.Linear(8, 1), behavior
        self.statistics = {"steps": 0, "scale": torch.ones(())}

    def get_extra_state(self):
        return dict(self.statistics)

    def set_extra_state(self, state):
        self.statistics = dict(state)

    def forward(self, x):
        if self.training:
            self.statistics = {"steps": self.statistics["steps"] + 1, "scale": x.std()}
        assert self.behavior != "picky" or x.min() < 0
        noise = torch.randn(len(x), 1) if self.behavior == "random" else 0
        return self.head((x / self.statistics["scale"] @ self.features).sin()) + noise


@pytest.fixture
def train_features(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "mine", module := types.ModuleType("mine"))
    module.Features = Features
    np.save(tmp_path / "x.npy", x := np.random.default_rng(0).normal(0, 3, (32, 3)))
    np.save(tmp_path / "y.npy", x[:, :1])
    names = {"inputs": "x.npy", "targets": "y.npy", "test_inputs": "x.npy", "test_targets": "y.npy"}
    data = {"kind": "arrays", **names}

    def train_with(**args):
        model = {"kind": "mine:Features", "args": args}
        return train(tmp_path, data, model, evaluate={"keep_best": "loss", "every_epochs": 0})

    return train_with


def test_unsaved_features_and_extra_state_are_rebuilt(train_features, tmp_path):
    result = train_features()
    run, y = result.folder, np.load(tmp_path / "y.npy")

    def rmse(**options):
        return np.sqrt(np.mean((hpctrain.predict(run, tmp_path / "x.npy", **options) - y) ** 2))

    expected, numpy_state = pytest.approx(result.results["rmse"], 1e-5), np.random.get_state()  # noqa: NPY002
    assert rmse() == rmse(weights="best") == expected
    np.testing.assert_equal(np.random.get_state(), numpy_state)  # noqa: NPY002
    assert [*sorted(load_file(run / "model.safetensors"))] == ["head.bias", "head.weight"]
    saved = SavedModel.read(run / "model.safetensors")
    for _ in range(8):  # equal models are equal files
        write_model_safetensors(saved, tmp_path / "again")
        assert (tmp_path / "again").read_bytes() == (run / "model.safetensors").read_bytes()

    save_file(load_file(run / "model.safetensors"), run / "model.safetensors")  # as 0.4.0 wrote it
    with pytest.raises(DataError, match="lacks the extra state"):
        hpctrain.load(run)
    assert hpctrain.load(run, check=False).statistics["steps"] == 0
    probed = SavedModel.read(run / "best.safetensors")
    probed.extra_text = ""  # as if it had been too large, which the probe shows to matter
    write_model_safetensors(probed, run / "best.safetensors")
    with pytest.raises(DataError, match="is not the trained one"):
        hpctrain.load(run, weights="best")
    CliRunner().invoke(app, ["export", str(run)], catch_exceptions=False)
    assert rmse() == expected
    (run / "model.safetensors").unlink()
    assert rmse() == expected, "from the checkpoint"


def test_a_rebuilt_model_that_differs_from_the_trained_one_is_refused(
    train_features, tmp_path, monkeypatch
):
    run = train_features(seeded=False).folder
    monkeypatch.setattr(Features, "launch", 1)
    for weights in ("last", "best"):
        with pytest.raises(DataError, match="not the trained one.*register_buffer.*--no-check"):
            hpctrain.load(run, weights=weights)
    assert hpctrain.load(run, check=False).statistics["steps"] == 4
    assert predict(run, tmp_path / "x.npy", "--no-check", suffix="npy").shape == (32, 1)


@pytest.mark.parametrize("behavior", ["picky", "random"])
def test_a_model_whose_outputs_cannot_be_checked_still_trains_and_loads(behavior, train_features):
    run = train_features(behavior=behavior).folder
    assert SavedModel.read(run / "model.safetensors").probe is None
    assert hpctrain.load(run).statistics["steps"] == 4


def test_recording_reference_outputs_changes_neither_model_nor_rng():
    class Counting(nn.Linear):
        def forward(self, x):
            self.calls += 1
            self.seen.add_(torch.rand(()))
            return super().forward(x)

    module = Counting(3, 2)
    module.calls = 0
    module.register_buffer("seen", torch.zeros(()))
    state = torch.get_rng_state()
    assert SavedModel.of(module, Spec("regression", (3,), "float32", 2)).probe
    assert (module.calls, module.seen.item()) == (0, 0)
    assert torch.equal(state, torch.get_rng_state())


def test_a_released_run_loads_and_unsupported_requests_are_explained(tmp_path):
    run = shutil.copytree(stored_path("0.3.0/diloco"), tmp_path / "run")
    assert hpctrain.load(run)(torch.zeros(2, 1, 8, 8)).shape == (2, 10)
    with pytest.raises(UsageError, match="has no best model"):
        hpctrain.load(run, weights="best")
    with pytest.raises(UsageError, match='This run has "digits"'):
        predict(run, "new.csv")
    with pytest.raises(UsageError, match="trained by a script"):
        hpctrain.load(stored_path("0.3.0/exchange-topk"))


def test_a_released_table_run_predicts_what_its_release_did(tmp_path):
    """Its table has text, and codes such as 01 that are numbers in one column and not in others."""
    released = stored_path("0.4.0")
    run = shutil.copytree(released / "table", tmp_path / "run")
    expected = pandas.read_csv(released / "predictions/predicted.csv")
    found = predict(run, released / "predictions/new.csv")
    pandas.testing.assert_frame_equal(found, expected, rtol=1e-5)
