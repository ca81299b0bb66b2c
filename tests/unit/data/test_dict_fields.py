"""Tests datasets with dictionary items, such as Hugging Face's."""

from __future__ import annotations

import sys
import types

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from hpctrain.builders.models import build_module
from hpctrain.data import CustomData
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError
from hpctrain.models.config import Mlp
from tests.support.data_files import load


class Columns:
    """A fake `datasets.Dataset` with the methods that hpctrain calls."""

    def __init__(self, columns, form=None, features=None):
        self.columns, self.format, self.features = columns, {"type": form}, features or {}
        self.column_names = list(columns)

    def with_format(self, form, columns):
        return Columns({name: self.columns[name] for name in columns}, form, self.features)

    def __len__(self):
        return len(next(iter(self.columns.values())))

    def __getitem__(self, row):
        if isinstance(row, str):
            return self.columns[row]
        make = {
            "torch": lambda value: torch.as_tensor(np.nan if value is None else value),
            "numpy": np.asarray,
            None: lambda value: value,
        }
        return {name: make[self.format["type"]](all_[row]) for name, all_ in self.columns.items()}

    def __getitems__(self, rows):
        return [self[row] for row in rows]


N = 30
COLUMNS = {
    "x": [[float(i), 1.0, 2.0] for i in range(N)],
    "picture": np.full((N, 1, 2, 2), 51, np.uint8),
    "label": np.arange(N) % 3,
    "age": [20 + i for i in range(N)],
    "size": [i / 2 for i in range(N)],
    "name": ["Ada"] * N,
    "gap": [None if i == 4 else 1.0 for i in range(N)],
}


@pytest.fixture(autouse=True)
def module(monkeypatch):
    hub = types.ModuleType("hub")
    hub.make = lambda: Columns(COLUMNS)
    named = types.SimpleNamespace(names=["cat", "dog", "owl", "rat"])
    hub.named = lambda: Columns(COLUMNS, features={"label": named})
    hub.pairs = lambda: [(1.0, 2.0)] * 9
    hub.plain = lambda: [{"x": [1.0, 2.0], "label": i % 2} for i in range(9)]
    hub.parts = lambda *names: {name: Columns(COLUMNS) for name in names}
    hub.two = lambda: hub.parts("train", "test")
    hub.three = lambda: hub.parts("train", "validation", "test")
    monkeypatch.setitem(sys.modules, "hub", hub)


def data(name="make", inputs="x", targets="label", **keys):
    return load(CustomData(kind=f"hub:{name}", inputs=inputs, targets=targets, **keys))


def test_the_inputs_and_targets_keys_select_fields_and_the_spec_is_inferred():
    sets = data()
    assert sets.spec == Spec("classification", (3,), "float32", 3)
    inputs, targets = sets.train.batch(np.arange(24), 0)
    assert (inputs[:, 0] % 3).tolist() == targets.tolist() == sets.train.labels().tolist()
    assert data("plain").spec == Spec("classification", (2,), "float32", 2)


def test_class_names_are_taken_from_the_dataset():
    sets = data("named")
    assert (sets.spec.n_outputs, sets.classes) == (4, ["cat", "dog", "owl", "rat"])


@pytest.mark.parametrize(("classes", "names"), [(3, []), (None, []), ([*"abc"], [*"abc"])])
def test_the_attribute_classes_need_not_hold_names(classes, names, monkeypatch):
    monkeypatch.setattr(Columns, "classes", classes, raising=False)
    assert list(data().classes) == names


def test_images_are_scaled_to_the_range_0_to_1():
    inputs, _ = data(inputs="picture").train.batch(np.arange(2), 0)
    assert inputs.shape == (2, 1, 2, 2)
    assert inputs.unique().tolist() == pytest.approx([0.2])
    inputs, _ = data(inputs=["picture", "age"]).train.batch(np.arange(2), 0)
    assert inputs.tree["picture"].unique().tolist() == pytest.approx([0.2])


def test_scalar_fields_form_a_vector_and_mixed_fields_a_dictionary():
    sets = data(inputs=["age", "size"], targets=["size"])
    assert sets.spec == Spec("regression", (2,), "float32", 1)
    inputs, targets = sets.train.batch(np.arange(24), 0)
    assert torch.equal(inputs[:, 0], 20 + 2 * targets[:, 0])
    inputs, targets = data(inputs=["x", "age"]).train.batch(np.arange(5), 0)
    assert {name: tuple(tensor.shape) for name, tensor in inputs.tree.items()} == {
        "x": (5, 3),
        "age": (5,),
    }
    assert targets.shape == (5,)


def test_two_named_splits_become_train_and_test_but_three_are_refused():
    sets = data("two")
    assert (len(sets.train), len(sets.test)) == (N, N)
    with pytest.raises(ConfigError, match=r'of train, validation, test; .* splits\["validation"\]'):
        data("three")


def test_without_field_names_the_error_lists_the_fields():
    spec = load(CustomData(kind="hub:plain")).spec
    message = r"items are dictionaries \(x, label\): name them with `inputs` and `targets`"
    with pytest.raises(ConfigError, match=message):
        build_module(Mlp(), spec)


def test_the_only_field_beside_the_label_is_inferred_as_the_input():
    config = CustomData(kind="hub:plain")
    sets = load(config.with_input_target_pairs())
    assert sets.spec == Spec("classification", (2,), "float32", 2)
    assert sets.found == {"inputs": "x", "targets": "label"}
    assert sets.hint == "label from x"
    inputs, targets = sets.train.batch(np.arange(4), 0)
    named = load(CustomData(kind="hub:plain", inputs="x", targets="label")).train.batch(
        np.arange(4), 0
    )
    assert torch.equal(inputs, named[0])
    assert torch.equal(targets, named[1])
    assert load(config).spec.task == "own"  # a custom model takes them as they are
    with pytest.raises(DataError, match="'Ada'"):  # of several fields none is chosen
        load(CustomData(kind="hub:make").with_input_target_pairs())


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"inputs": "y"}, "items have no field y; they have x, picture, label"),
        ({"inputs": ["age", "name"]}, r'the field name holds text \("Ada"\)'),
        ({"name": "pairs"}, "an item of these data is a tuple: drop both keys"),
    ],
)
def test_invalid_datasets_are_rejected(keys, message):
    with pytest.raises(ConfigError, match=message):
        data(**keys)


def test_a_field_with_missing_values_is_named_in_the_error():
    sets = data(inputs=["age", "gap"])
    with pytest.raises(DataError, match="the field gap is empty in some items"):
        sets.train.batch(np.arange(24), 0)


def test_inputs_without_targets_or_together_with_collate_is_refused():
    with pytest.raises(ValidationError, match="give both or neither"):
        CustomData(kind="hub:make", inputs="x")
    with pytest.raises(ValidationError, match="drop inputs and targets, or collate"):
        CustomData(kind="hub:make", inputs="x", targets="label", collate="hub:make")
