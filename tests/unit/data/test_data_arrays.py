"""Tests loading datasets from NumPy and HDF5 array files."""

from __future__ import annotations

import fcntl

import h5py
import numpy as np
import pytest
import torch

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import ArrayFiles
from hpctrain.errors import ConfigError, DataError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.startup_banner import describe_learning_task
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support import data_files
from tests.support.recorded import losses

pytestmark = pytest.mark.slow

N = 30


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("arrays")
    draw = np.random.default_rng(0)
    inputs = draw.normal(size=(N, 4))
    forces = inputs @ draw.normal(size=(4, 3))
    classes = np.arange(N, dtype=np.uint8) % 3
    np.save(root / "x.npy", inputs)
    np.save(root / "classes.npy", classes)
    np.save(root / "short.npy", inputs[:5])
    np.savez(root / "both.npz", x=inputs, f=forces)
    np.savez(root / "odd.npz", objects=np.array([None] * N), texts=np.full(N, "a"))
    np.savetxt(root / "table.csv", inputs, delimiter=",")
    np.save(root / "one.npy", np.float32(1))
    np.save(root / "long.npy", inputs.astype(np.longdouble))
    (root / "cut.npz").write_bytes((root / "both.npz").read_bytes()[:500])
    with h5py.File(root / "flow.h5", "w") as file:
        file["fields/u"], file["force"] = inputs, forces
    return root


def load(folder, **keys):
    return data_files.load(ArrayFiles(root=str(folder), **keys))


def test_all_array_formats_load_the_same_samples(folder):
    rows = np.array([3, 0, 3])
    for inputs, targets in (("both.npz:x", "both.npz:f"), ("flow.h5:fields/u", "flow.h5:force")):
        data = load(folder, inputs=inputs, targets=targets)
        assert (data.spec.task, data.spec.input_shape, data.spec.n_outputs) == (
            "regression",
            (4,),
            3,
        )
        actual = data.train.batch(rows, 0)
        assert actual[0].dtype == torch.float64
        expected = np.load(folder / "x.npy")[data.train.rows[rows]]
        assert torch.equal(actual[0], torch.from_numpy(expected))
    data = load(folder, inputs="x.npy", targets="classes.npy")
    assert (data.spec.task, data.spec.n_outputs) == ("classification", 3)
    assert sorted(data.train.labels()) == [0] * 8 + [1] * 8 + [2] * 8


def test_regression_on_hdf5_has_the_same_losses_on_any_number_of_ranks(folder, tmp_path):
    def train(ranks, workers):
        tree = {
            "data": {
                "kind": "arrays", "inputs": str(folder / "flow.h5:fields/u"),
                "targets": str(folder / "flow.h5:force"), "workers": workers, "standardize": True,
            },
            "model": {"kind": "mlp", "widths": [8]}, "lr": {"base": 0.05},
            "batch": {"batch_global": 6}, "train": {"epochs": 3, "dtype": "float64"},
            "record": {"every_steps": 1, "progress": "none"},
        }  # fmt: skip
        loaded = load_config_from_dict(tree)
        out = tmp_path / f"{ranks}-{workers}"
        run_threads(
            ranks,
            lambda comm: run_training(ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=out)),
        )
        return losses(out)

    alone = train(1, 0)
    assert train(1, 1) == alone
    for ranks in (2, 3):
        assert train(ranks, 0) == pytest.approx(alone, rel=1e-12)


@pytest.mark.parametrize("held_as", ["u2", "u4", ">i8", ">u2", "?"])
@pytest.mark.parametrize("shape", [(N,), (N, 1)])
def test_labels_of_any_integer_dtype_are_classes(held_as, shape, folder, tmp_path):
    """Keras saves them as (N, 1)."""
    classes = 2 if held_as == "?" else 3
    labels = np.arange(N) % classes
    np.save(tmp_path / "labels.npy", labels.reshape(shape).astype(held_as))
    data = load(folder, inputs="x.npy", targets=str(tmp_path / "labels.npy"))
    assert (data.spec.task, data.spec.n_outputs, data.spec.many_labels) == (
        "classification", classes, False,
    )  # fmt: skip
    expected = labels[data.train.rows].tolist()
    actual = data.train.batch(np.arange(24), 0)[1]
    assert (actual.dtype, actual.tolist()) == (torch.int64, expected)
    assert data.train.labels().tolist() == expected


def _labels(form):
    labels = np.arange(N) % 3
    return np.eye(3)[labels] if form == "one-hot" else labels.astype("f4").reshape(N, *form)


@pytest.mark.parametrize("form", [(), (1,), "one-hot"])
def test_float_labels_get_a_hint_and_work_as_classes(form, folder, tmp_path):
    np.save(tmp_path / "y.npy", _labels(form))
    keys = {"inputs": "x.npy", "targets": str(tmp_path / "y.npy")}
    data = load(folder, **keys)
    assert data.spec.task == "regression"
    hint = 'classes? then data.task = "classification"'
    values = 3 if form == "one-hot" else 1
    assert describe_learning_task(data) == f"regression, {values} value(s) for each sample; {hint}"
    data = load(folder, task="classification", **keys)
    assert describe_learning_task(data) == "3 classes"
    assert (data.spec.task, data.spec.n_outputs, data.spec.many_labels) == (
        "classification", 3, False,
    )  # fmt: skip
    expected = (data.train.rows % 3).tolist()
    actual = data.train.batch(np.arange(24), 0)[1]
    assert (actual.dtype, actual.tolist()) == (torch.int64, expected)
    assert data.train.labels().tolist() == expected


@pytest.mark.parametrize(
    ("targets", "question"),
    [
        (np.linspace(0, 1, N), ""),
        (np.arange(N) - 3.0, ""),
        (np.arange(N) * 100.0, ""),
        (np.arange(N) % 2 * np.nan, ""),
        (np.full(N, 2.0), "every target is 2"),
        (np.arange(N) % 3 + 1, "the smallest label is 1"),
    ],
)
def test_suspicious_targets_get_a_hint(targets, question, folder, tmp_path):
    np.save(tmp_path / "y.npy", targets)
    assert load(folder, inputs="x.npy", targets=str(tmp_path / "y.npy")).hint == question


def test_the_banner_warns_of_degenerate_splits(folder, tmp_path):
    """The data are sorted by class, and a short run takes only the first samples."""
    np.save(tmp_path / "x.npy", np.zeros((300, 4)))
    np.save(tmp_path / "y.npy", np.arange(300) // 100)
    np.save(tmp_path / "two.npy", np.arange(300) // 150)
    keys = {"inputs": "x.npy", "targets": "y.npy"}

    def summary(**extra):
        return describe_learning_task(load(tmp_path, **keys, **extra))

    assert summary() == "3 classes"
    assert summary(limit_train=50) == "3 classes; all training samples are of one class"
    assert (
        summary(limit_train=150, limit_test=9)
        == "3 classes; all validation samples are of one class"
    )
    itself = summary(test_inputs="x.npy", test_targets="y.npy")
    assert itself == "3 classes; the validation set is the training set"
    fewer = summary(test_inputs="x.npy", test_targets="two.npy")
    assert fewer == "3 classes; 1 of them without a validation sample"


def test_nan_inputs_are_reported_before_the_first_update(folder, tmp_path):
    inputs = np.load(folder / "x.npy")
    inputs[::7, 1] = np.nan
    np.save(tmp_path / "x.npy", inputs)
    tree = {
        "data": {
            "kind": "arrays", "inputs": str(tmp_path / "x.npy"),
            "targets": str(folder / "classes.npy"),
        },
        "model": {"kind": "mlp"}, "lr": {"base": 0.05}, "batch": {"batch_global": 24},
        "train": {"steps": 3}, "record": {"progress": "none"},
    }  # fmt: skip
    options = TrainCommandOptions(out=tmp_path / "run")
    with pytest.raises(RankError, match=r"samples of step 0 hold inf or NaN, on rank\(s\) \["):
        run_threads(
            2,
            lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), options),
        )


def test_fractional_class_labels_are_refused(folder, tmp_path):
    np.save(tmp_path / "y.npy", np.arange(N) / 2)
    keys = {"inputs": "x.npy", "targets": str(tmp_path / "y.npy"), "task": "classification"}
    with pytest.raises(DataError, match="targets that are not classes"):
        load(folder, **keys).train.batch(np.arange(24), 0)


def test_hdf5_is_read_even_if_the_file_cannot_be_locked(folder):
    with open(folder / "flow.h5", "rb") as locked:
        fcntl.flock(locked, fcntl.LOCK_EX)
        assert len(load(folder, inputs="flow.h5:fields/u", targets="flow.h5:force").train) == 24


def test_a_damaged_file_gives_an_error_with_the_unreadable_rows(folder, tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        dataset = file.create_dataset("x", data=np.ones((N, 4)), chunks=(5, 4), fletcher32=True)
        file["y"] = np.ones(N)
        place = dataset.id.get_chunk_info(2).byte_offset
    content = bytearray((tmp_path / "x.h5").read_bytes())
    content[place : place + 8] = bytes(8)
    (tmp_path / "x.h5").write_bytes(content)
    data = load(tmp_path, inputs="x.h5:x", targets="x.h5:y")
    with pytest.raises(
        DataError, match=r"one of the rows \d+ to \d+ cannot be read: .*in its place"
    ):
        data.train.batch(np.arange(24), 0)


def test_integer_inputs_and_targets_are_treated_as_tokens(tmp_path):
    np.save(tmp_path / "tokens.npy", np.arange(N).reshape(N, 1))
    keys = {"inputs": "tokens.npy", "targets": "tokens.npy"}
    assert load(tmp_path, n_outputs=N, **keys).spec.task == "language"
    with pytest.raises(ConfigError, match=r"set data\.n_outputs .* labels of shape \(N,\)"):
        load(tmp_path, **keys)


@pytest.mark.parametrize("held_as", [">f4", ">c8", "c16"])
def test_input_values_survive_the_dtype_conversion(held_as, folder, tmp_path):
    values = (np.arange(4 * N).reshape(N, 4) * (1 + 2j if "c" in held_as else 1)).astype(held_as)
    np.save(tmp_path / "values.npy", values)
    data = load(folder, inputs=str(tmp_path / "values.npy"), targets="classes.npy")
    actual = data.train.batch(np.arange(3), 0)[0].numpy()
    assert np.array_equal(actual, values[data.train.rows[:3]])
    assert data.spec.input_dtype == ("complex64" if "c" in held_as else "float32")


@pytest.mark.parametrize(
    ("inputs", "targets", "message"),
    [
        (
            "flow.h5",
            "flow.h5:force",
            r'no array ""; write data.inputs = "flow.h5:NAME" with one of',
        ),
        ("flow.h5:fields", "flow.h5:force", 'no array "fields"'),
        ("none.npy", "x.npy", "the array of data.inputs not found"),
        ("x.npy", "short.npy", "x.npy has 30 rows and short.npy 5"),
        ("classes.npy", "both.npz:g", 'no array "g"'),
        ("cut.npz:x", "x.npy", "cut.npz: cannot be read as arrays: File is not a zip file"),
        ("odd.npz:objects", "x.npy", "odd.npz:objects is an array of Python objects"),
        ("table.csv", "x.npy", r'table.csv: is not a NumPy .* read by data.kind = "table"'),
        ("one.npy", "x.npy", "one.npy is a single number"),
        ("x.npy", "long.npy", r'long.npy is an array of float\d+, .* array.astype\("float64"\)'),
        ("x.npy", "odd.npz:texts", "odd.npz:texts is an array of <U1; it must hold numbers"),
    ],
)
def test_invalid_data_is_rejected_with_its_cause(inputs, targets, message, folder):
    with pytest.raises(DataError, match=message) as refusal:
        load(folder, inputs=inputs, targets=targets)
    assert "pickle" not in str(refusal.value)
    with pytest.raises(DataError, match="give both or neither"):
        load(folder, inputs="x.npy", targets="x.npy", test_inputs="x.npy")


def test_a_file_truncated_during_a_run_raises_a_data_error(tmp_path):
    np.save(tmp_path / "x.npy", np.zeros((999, 9)))
    np.save(tmp_path / "y.npy", np.arange(999) % 2)
    data = load(tmp_path, inputs="x.npy", targets="y.npy")
    data.train.batch(np.arange(9), 0)
    np.save(tmp_path / "x.npy", np.zeros((5, 9)))
    with pytest.raises(DataError, match="x.npy: became shorter while the run read it"):
        data.train.batch(np.arange(9), 0)
