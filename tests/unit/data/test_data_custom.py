"""Tests datasets that are created by a user-defined function."""

from __future__ import annotations

import sys
import time
import types
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch.utils.data import (
    ConcatDataset,
    Dataset,
    IterableDataset,
    TensorDataset,
    random_split,
)

from hpctrain.data import CustomData
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError
from tests.support.data_files import load


class Words(Dataset):
    def __len__(self) -> int:
        return 20

    def __getitem__(self, row: int):
        tokens = torch.arange(row, row + 5)
        return tokens[:-1], tokens[1:]


class Pictures(Dataset):
    classes = ("cat", "dog", "cow")
    targets = [i % 3 for i in range(30)]

    def __len__(self) -> int:
        return 30

    def __getitem__(self, row: int):
        return np.full((1, 2, 2), row, np.float64), self.targets[row]


class Points(Dataset):
    def __init__(self, bad: int | None = None) -> None:
        self.bad = bad

    def __len__(self) -> int:
        return 10

    def __getitem__(self, row: int):
        return torch.full((3,), float(row)), int(row == self.bad) * 7


class Maps(list):
    """Segmentation labels of which only two fit into memory at a time."""

    def __getitem__(self, part):
        chunk = super().__getitem__(part)
        assert len(chunk) <= 2
        return chunk


class Film(Dataset):
    """A dataset with a file position, which two threads must not read at once."""

    targets = Maps(np.full((2, 2), i % 4) for i in range(12))
    busy = False

    def __len__(self) -> int:
        return 12

    def __getitem__(self, row: int):
        assert not self.busy
        self.busy = True
        time.sleep(0.001)
        self.busy = False
        return torch.zeros(1, 2, 2), torch.full((2, 2), row % 4)


class Fake(Points):
    """A dataset with `num_classes`, like torchvision's FakeData."""

    num_classes = 5


class Stream(IterableDataset):
    def __iter__(self):
        return iter(())

    def __len__(self) -> int:
        return 10


MAKERS = {
    "regression": lambda n=10, shape=(): TensorDataset(torch.rand(n, 3), torch.rand(n, *shape)),
    "pictures": Pictures,
    "words": Words,
    "points": Points,
    "many": lambda: ConcatDataset([Points()] * 1001),
    "fake": lambda: Fake(),
    "joined": lambda: ConcatDataset([Points(), Points(bad=4)]),
    "pair": lambda: (Pictures(), Points()),
    "unlike": lambda: tuple(TensorDataset(torch.rand(9, 3), torch.rand(9, n)) for n in (1, 3)),
    "empty": lambda: TensorDataset(torch.rand(0, 3), torch.rand(0)),
    "number": lambda: 3,
    "film": Film,
    "stream": Stream,
    "split": lambda: random_split(Points(), [0.7, 0.3]),
    "triples": lambda: [(1, 2, 3)] * 10,
    "texts": lambda: [("a", "b")] * 10,
    "drawn": lambda: TensorDataset(torch.rand(10, 3), torch.rand(10)),
    "labelled": lambda: [(torch.zeros(1), None if i == 3 else 0) for i in range(10)],
    "ragged": lambda: [(torch.zeros(1 + i % 2), 0) for i in range(10)],
}


@pytest.fixture(autouse=True)
def module(monkeypatch) -> None:
    fake = types.ModuleType("users_data")
    vars(fake).update(MAKERS)
    monkeypatch.setitem(sys.modules, "users_data", fake)


def config(name: str, **keys) -> CustomData:
    return CustomData(kind=f"users_data:{name}", **keys)


def test_a_dataset_with_classes_is_loaded_as_classification_and_split():
    data = load(config("pictures"))
    assert data.spec == Spec("classification", (1, 2, 2), "float32", 3)
    assert (len(data.train), len(data.test)) == (24, 6)
    inputs, targets = data.train.batch(np.arange(24), 0)
    assert inputs.dtype == torch.float64, "as the items are"
    assert (inputs[:, 0, 0, 0].long() % 3).tolist() == targets.tolist()
    assert data.train.labels().tolist() == targets.tolist()
    test_ids = data.test.batch(np.arange(6), 0)[0][:, 0, 0, 0]
    assert sorted([*inputs[:, 0, 0, 0].tolist(), *test_ids.tolist()]) == list(range(30))


def test_regression_and_language_tasks_are_inferred_and_args_are_passed():
    data = load(config("regression", args={"n": 40}))
    assert data.spec == Spec("regression", (3,), "float32", 1)
    assert data.train.batch(np.arange(4), 0)[1].shape == (4, 1)
    assert (len(data.train), data.train.labels()) == (32, None)
    data = load(config("regression", args={"shape": [3, 5]}))
    assert data.spec.n_outputs == 15
    assert data.train.batch(np.arange(4), 0)[1].shape == (4, 3, 5)
    data = load(config("words", n_outputs=30, limit_train=3))
    assert data.spec == Spec("language", (4,), "int64", 30)
    inputs, targets = data.train.batch(np.arange(3), 0)
    assert torch.equal(inputs[:, 1:], targets[:, :-1])


def test_the_dataset_function_is_seeded_alike_at_every_launch():
    first, second = (load(config("drawn")).train.batch(np.arange(5), 0)[0] for _ in range(2))
    assert torch.equal(first, second)


@pytest.mark.parametrize(("mode", "channels"), [("L", 1), ("RGB", 3)])
def test_pictures_without_a_transform_are_on_the_scale_0_to_1(mode, channels, monkeypatch):
    image = pytest.importorskip("PIL.Image")
    module = types.ModuleType("own_pictures")
    module.load = lambda: [(image.new(mode, (5, 4), (255,) * channels), i % 2) for i in range(20)]
    monkeypatch.setitem(sys.modules, "own_pictures", module)
    data = load(CustomData(kind="own_pictures:load"))
    inputs, targets = data.train.batch(np.arange(8), 0)
    assert (inputs.shape, data.spec.input_shape) == ((8, channels, 4, 5), (channels, 4, 5))
    assert inputs.eq(1).all()
    assert targets.dtype == torch.int64


def test_two_returned_datasets_become_the_train_and_test_sets():
    data = load(config("pair", limit_test=4))
    assert (len(data.train), len(data.test)) == (30, 4)


def test_the_result_of_random_split_becomes_the_train_and_test_sets():
    data = load(config("split", n_outputs=2))
    assert (len(data.train), len(data.test)) == (7, 3)


def test_label_maps_are_scanned_in_chunks(monkeypatch):
    monkeypatch.setattr("hpctrain.data.label_type_detection._CHUNK_ELEMENTS", 8)
    assert load(config("film", ignore_index=3)).spec.n_outputs == 3


def test_evaluation_and_prefetch_never_read_concurrently():
    data = load(config("film", n_outputs=4))
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda part: part.batch(np.arange(2), 0), [data.train, data.test] * 3))


def test_classes_are_counted_from_items_without_a_label_list():
    assert load(config("fake")).spec.n_outputs == 5
    assert load(config("joined")).spec.n_outputs == 8


def test_labels_are_read_from_the_items_where_there_is_no_list():
    data = load(config("points", args={"bad": 2}, n_outputs=8, test_fraction=0.1))
    assert sorted(data.train.labels().tolist()) == [0] * 8 + [7]


def test_prefetch_is_off_by_default():
    assert config("points").prefetch == 0


@pytest.mark.parametrize(
    ("name", "keys", "error", "wrong"),
    [
        ("absent", {}, ConfigError, "has no attribute 'absent'"),
        ("regression", {"args": {"m": 3}}, ConfigError, r"must match .* keyword arguments"),
        ("number", {}, ConfigError, "returned int; it must return a map-style"),
        ("stream", {}, ConfigError, "returned Stream; it must return a map-style"),
        ("many", {}, ConfigError, "10,010 items .* too large .* set data.n_outputs"),
        ("words", {}, ConfigError, "set data.n_outputs"),
        ("pictures", {"task": "language"}, ConfigError, 'do not fit task = "language"'),
        ("regression", {"task": "classification"}, ConfigError, "do not fit"),
        ("empty", {}, DataError, "the training set is empty"),
        (
            "triples",
            {"task": "regression"},
            ConfigError,
            "items are groups of 3",
        ),
        ("texts", {}, DataError, "a batch of 1 items holds 'a'"),
        ("regression", {"collate": "users_data:number"}, ConfigError, "data.collate = .*arguments"),
    ],
)
def test_invalid_datasets_are_rejected(name, keys, error, wrong):
    with pytest.raises(error, match=wrong):
        load(config(name, **keys))


def test_held_out_targets_of_another_length_are_refused():
    data = load(config("unlike"))
    with pytest.raises(
        DataError, match=r"0 to 3 of the validation set have targets of shape \(3,\), .* 1 value"
    ):
        data.test.batch(np.arange(4), 0)


def test_a_missing_module_gives_a_pythonpath_hint():
    with pytest.raises(ConfigError, match=r"No module named 'no_such_module'.*PYTHONPATH"):
        load(CustomData(kind="no_such_module:f"))


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_an_unreadable_item_is_named_with_a_remedy(workers, tmp_path, monkeypatch):
    (tmp_path / "with_files.py").write_text(
        "class Files(list):\n"
        "    def __getitem__(self, row):\n"
        "        if row == 4:\n"
        "            raise OSError('image file is truncated')\n"
        "        return [0.0], 0\n"
        "def make():\n"
        "    return Files(range(9)), Files(range(3))\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    data = load(CustomData(kind="with_files:make", n_outputs=2, workers=workers))
    with pytest.raises(
        DataError, match=r"item 4 cannot be read: image .* the same number of items"
    ):
        data.train.batch(np.arange(9), 0)
    data.close()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("labelled", "item 3 holds None"),
        ("ragged", r"item 1 has shapes \[\(2,\), \(\)\], item 0 has"),
    ],
)
def test_an_item_that_cannot_be_collated_is_named_in_the_error(name, message):
    with pytest.raises(DataError, match=message):
        load(config(name, n_outputs=2)).train.batch(np.arange(8), 0)


def test_a_bad_target_or_shape_is_reported_when_its_batch_is_read():
    data = load(config("points", args={"bad": 4}, n_outputs=3))
    part = data.train if 4 in data.train.rows else data.test
    with pytest.raises(DataError, match=r"item 4 has target 7, which is not in 0\.\.2"):
        part.batch(np.arange(len(part)), 0)
    data = load(config("ragged", n_outputs=3))
    with pytest.raises(DataError, match="of one shape"):
        data.train.batch(np.arange(8), 0)
