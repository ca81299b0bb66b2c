"""Tests loading LIBSVM files, in dense and sparse storage."""

from __future__ import annotations

import bz2

import numpy as np
import pytest

from hpctrain.data import Libsvm
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.data.sources import libsvm
from hpctrain.data.spec import Spec
from hpctrain.errors import DataError
from tests.support.data_files import load, load_on

LINES = "+1 1:0.5 3:-2e1 # a comment\n\n-1 2:1\n+1\n# only a comment\n-1 4:.25\r\n"


def write(folder, text: str, name: str = "a") -> Libsvm:
    (folder / name).write_text(text, newline="")
    return Libsvm(root=str(folder), train=name, test=name)


def test_lines_become_dense_rows_and_labels_classes(tmp_path):
    data = load(write(tmp_path, LINES))
    assert data.spec == Spec("classification", (4,), "float32", 2)
    inputs, labels = data.train.batch(np.arange(4), 0)
    assert inputs.tolist() == [[0.5, 0, -20, 0], [0, 1, 0, 0], [0, 0, 0, 0], [0, 0, 0, 0.25]]
    assert labels.tolist() == [1, 0, 1, 0]


@pytest.mark.parametrize("labels", [(-1, 1), (1, 2), (0, 1), (3, 7, 12), (-0.5, 0.5)])
def test_arbitrary_labels_map_to_consecutive_class_indices(tmp_path, labels):
    config = write(tmp_path, "".join(f"{labels[i % len(labels)]} 1:{i}\n" for i in range(12)))
    data = load(config)
    assert data.spec.n_outputs == len(labels)
    assert data.train.labels().tolist() == [i % len(labels) for i in range(12)]


def test_rows_are_zero_padded_to_the_number_of_features(tmp_path):
    (tmp_path / "t").write_text("-1 2:3\n+1 1:1\n")
    write(tmp_path, LINES)
    data = load(Libsvm(root=str(tmp_path), train="a", test="t"))
    assert data.test.batch(np.arange(2), 0)[0].tolist() == [[0, 3, 0, 0], [1, 0, 0, 0]]
    wide = load(Libsvm(root=str(tmp_path), train="a", test="t", n_features=9))
    assert wide.spec.input_shape == (9,)
    assert wide.train.batch(np.arange(4), 0)[0][:, 4:].abs().sum() == 0


def test_feature_indices_can_start_at_zero(tmp_path):
    (tmp_path / "a").write_text("1 0:5 2:6\n2 1:7\n")
    data = load(Libsvm(root=str(tmp_path), train="a", test="a", first_index=0))
    assert data.train.batch(np.arange(2), 0)[0].tolist() == [[5, 0, 6], [0, 7, 0]]


def test_the_split_is_stratified_and_sample_limits_apply(tmp_path):
    (tmp_path / "a.bz2").write_bytes(
        bz2.compress("".join(f"{1 + (i % 10 == 0)} 1:{i + 1}\n" for i in range(200)).encode())
    )
    data = load(Libsvm(root=str(tmp_path), train="a"))
    assert np.bincount(data.train.labels()).tolist() == [144, 16]
    assert np.bincount(data.test.labels()).tolist() == [36, 4]
    rows = np.concatenate([part.inputs[:, 0] for part in (data.train, data.test)])
    assert sorted(rows.tolist()) == list(range(1, 201))
    for part in (data.train, data.test):
        assert ((part.inputs[:, 0].astype(int) - 1) % 10 == 0).tolist() == part.labels().tolist()
    limited = load(Libsvm(root=str(tmp_path), train="a", limit_train=7, limit_test=5))
    assert (len(limited.train), len(limited.test)) == (7, 5)


@pytest.mark.parametrize(
    ("line", "wrong"),
    [
        ("one 1:2", "'one' is not a label"),
        ("1 2", "'2' is not index:value"),
        ("1 1:x", "'1:x' is not index:value"),
        ("1 1:nan", "'1:nan' is not index:value"),
        ("1 1:2 1:3", "index [12] is out of order: indices must ascend"),
        ("1 3:2 2:3", "index [12] is out of order: indices must ascend"),
        ("1 0:2", r"index 0, but .* set data.first_index = 0"),
        ("1 -1:2", "'-1:2' is not index:value"),
        ("1 qid:3 1:2", "'qid:3' is not index:value"),
        ("1,2 1:2", "'1,2' is not a label"),
        ("1 1:1e60", "index 1 has a value that is too large for float32"),
        ("1 1:1 2:-1e999", "index 2 has a value that is too large"),
        ("1e999 1:1", "label 1e999 is too large"),
        (f"1 {'9' * 5000}:1", "index 9{60} is beyond the supported range"),
        ("\xff 1:1", "is not a label"),
    ],
)
def test_a_malformed_line_is_reported_with_its_number(tmp_path, line, wrong):
    (tmp_path / "a").write_text(f"-1 1:1\n\n{line}\n+1 1:1\n", encoding="latin-1")
    with pytest.raises(DataError, match=rf"a: line 3: .*{wrong}"):
        load_on(2, Libsvm(root=str(tmp_path), train="a", test="a"))


@pytest.mark.parametrize("end", ["nan", "1,5", "1:", "x"])
def test_a_mistake_at_the_end_of_a_very_long_line_is_found(tmp_path, end):
    """A pattern that backtracks through the pairs would never finish."""
    pairs = " ".join(f"{index}:{100 + index}" for index in range(1, 10_000))
    (tmp_path / "a").write_text(f"1 1:1\n2 {pairs} 10000:{end}\n")
    with pytest.raises(DataError, match=rf"a: line 2: '10000:{end}' is not index:value"):
        load(Libsvm(root=str(tmp_path), train="a", test="a"))


def test_an_index_beyond_n_features_is_refused(tmp_path):
    (tmp_path / "a").write_text("1 1:1\n2 5:1\n")
    with pytest.raises(DataError, match=r"line 2: index 5 is beyond data.n_features = 4"):
        load(Libsvm(root=str(tmp_path), train="a", test="a", n_features=4))


def test_a_test_label_missing_from_training_is_refused(tmp_path):
    (tmp_path / "a").write_text("1 1:1\n2 1:1\n")
    (tmp_path / "t").write_text("# t\n2 1:1\n3 1:1\n")
    with pytest.raises(DataError, match=r"t: line 3: label 3 does not occur in .* are 1, 2"):
        load(Libsvm(root=str(tmp_path), train="a", test="t"))


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ("", "holds no example"),
        ("1 1:1\n1 2:1\n", "1 distinct label"),
        (
            "1 1:1\n2 2:1\n",
            "holds out none of the 2 samples; change it, or name a file with data.test",
        ),
        ("".join(f"{i / 7} 1:1\n" for i in range(1500)), "1500 distinct label"),
    ],
)
def test_data_unfit_for_classification_are_refused(tmp_path, text, wrong):
    (tmp_path / "a").write_text(text)
    with pytest.raises(DataError, match=wrong):
        load(Libsvm(root=str(tmp_path), train="a"))


@pytest.mark.slow
@pytest.mark.data
@pytest.mark.parametrize(
    ("train", "test", "shape"),
    [
        ("a9a", "a9a.t", (32_561, 16_281, 123)),
        ("mushrooms", "", (6_499, 1_625, 112)),
        ("phishing", "", (8_844, 2_211, 68)),
    ],
)
def test_the_real_datasets_have_the_known_shapes(data_root, train, test, shape):
    folder = data_root / "libsvm"
    data = load(Libsvm(root=str(folder), train=train, test=test))
    assert (len(data.train), len(data.test), *data.spec.input_shape) == shape
    assert data.spec.n_outputs == 2


def test_continuous_labels_need_an_explicit_task(tmp_path):
    text = "".join(f"{i / 7:.3f} 1:{i}\n" for i in range(60))
    config = write(tmp_path, text)
    with pytest.raises(DataError, match=r"60 distinct labels .* data.task = \"regression\""):
        load(config)
    data = load(config.model_copy(update={"task": "regression"}))
    assert data.spec == Spec("regression", (1,), "float32", 1)
    assert data.train.batch(np.arange(2), 0)[1].tolist() == [[0.0], [pytest.approx(0.143)]]
    assert load(config.model_copy(update={"task": "classification"})).spec.n_outputs == 60


@pytest.mark.parametrize("task", ["classification", "regression"])
def test_sparse_storage_gives_the_same_batches_as_dense(tmp_path, monkeypatch, task):
    """Sparse storage holds only the nonzero entries of a set that would take gigabytes."""
    draw = np.random.default_rng(0)
    lines = []
    for row in range(40):
        columns = np.unique(draw.integers(1, 90, draw.integers(0, 8)))
        entries = " ".join(f"{column}:{draw.normal():.4f}" for column in columns)
        lines.append(f"{1 + row % 2} {entries}\n")
    config = write(tmp_path, "".join(lines)).model_copy(update={"task": task, "n_features": 95})
    dense = load(config)
    monkeypatch.setattr(libsvm, "_DENSE_BYTES", 0)
    for data in load_on(2, config):
        assert isinstance(data.train, libsvm.SparseMatrixDataset)
        assert data.train.nbytes < dense.train.nbytes / 2
        assert data.spec == dense.spec
        ordered = GlobalBatchSampler(40, 0, 0, 1).next_batch_indices(40).indices
        for chosen in (ordered, np.array([39, 0, 0, 17]), np.array([0])):
            for sparse, plain in zip(
                data.train.batch(chosen, 0), dense.train.batch(chosen, 0), strict=True
            ):
                assert sparse.equal(plain)


def test_oversized_data_is_rejected_and_a_bom_is_skipped(tmp_path):
    with pytest.raises(DataError, match=r"2,000 examples with 999,999,999 features .* GB free"):
        load(write(tmp_path, "1 999999999:1\n-1 1:1\n" * 500))
    with pytest.raises(DataError, match="index 99999999999999999999 is beyond"):
        load(write(tmp_path, "1 99999999999999999999:1\n-1 1:1\n"))
    assert load(write(tmp_path, "\ufeff" + LINES)).spec.n_outputs == 2
