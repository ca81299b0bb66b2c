"""Items that are dictionaries, as those of Hugging Face's data sets."""

from __future__ import annotations

import sys
import types

import numpy as np
import pytest
import torch
from data_files import load
from pydantic import ValidationError

from hpctrain.data import CustomData
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError
from hpctrain.models.config import Mlp


class Columns:
    """Has the verbs of `datasets.Dataset` that hpctrain calls, and answers as that does."""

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
    made = types.ModuleType("hub")
    made.make = lambda: Columns(COLUMNS)
    named = types.SimpleNamespace(names=["cat", "dog", "owl", "rat"])
    made.named = lambda: Columns(COLUMNS, features={"label": named})
    made.pairs = lambda: [(1.0, 2.0)] * 9
    made.plain = lambda: [{"x": [1.0, 2.0], "label": i % 2} for i in range(9)]
    made.parts = lambda *names: {name: Columns(COLUMNS) for name in names}
    made.two = lambda: made.parts("train", "test")
    made.three = lambda: made.parts("train", "validation", "test")
    monkeypatch.setitem(sys.modules, "hub", made)


def data(name="make", inputs="x", targets="label", **keys):
    return load(CustomData(kind=f"hub:{name}", inputs=inputs, targets=targets, **keys))


def test_two_names_make_pairs_and_the_rest_is_found():
    found = data()
    assert found.spec == Spec("classification", (3,), "float32", 3)
    inputs, targets = found.train.batch(np.arange(24), 0)
    assert (inputs[:, 0] % 3).tolist() == targets.tolist() == found.train.labels().tolist()
    assert data("plain").spec == Spec("classification", (2,), "float32", 2)


def test_classes_have_the_names_that_the_data_set_knows():
    found = data("named")
    assert (found.spec.n_outputs, found.classes) == (4, ["cat", "dog", "owl", "rat"])


def test_pictures_come_on_the_scale_0_to_1():
    inputs, _ = data(inputs="picture").train.batch(np.arange(2), 0)
    assert inputs.shape == (2, 1, 2, 2)
    assert inputs.unique().tolist() == pytest.approx([0.2])
    inputs, _ = data(inputs=["picture", "age"]).train.batch(np.arange(2), 0)
    assert inputs.tree["picture"].unique().tolist() == pytest.approx([0.2])


def test_several_numbers_are_a_vector_and_others_a_dictionary():
    found = data(inputs=["age", "size"], targets=["size"])
    assert found.spec == Spec("regression", (2,), "float32", 1)
    inputs, targets = found.train.batch(np.arange(24), 0)
    assert torch.equal(inputs[:, 0], 20 + 2 * targets[:, 0])
    inputs, targets = data(inputs=["x", "age"]).train.batch(np.arange(5), 0)
    assert {name: tuple(one.shape) for name, one in inputs.tree.items()} == {
        "x": (5, 3),
        "age": (5,),
    }
    assert targets.shape == (5,)


def test_sets_with_names_are_the_training_and_the_held_out_one():
    found = data("two")
    assert (len(found.train), len(found.test)) == (N, N)
    with pytest.raises(ConfigError, match=r'of train, validation, test; .* found\["validation"\]'):
        data("three")


def test_without_names_the_message_says_which_there_are():
    spec = load(CustomData(kind="hub:plain")).spec
    told = r"items are dictionaries \(x, label\): name them with `inputs` and `targets`"
    with pytest.raises(ConfigError, match=told):
        Mlp().build(spec)


def test_a_model_that_takes_pairs_gets_the_one_field_beside_the_label():
    table = CustomData(kind="hub:plain")
    found = load(table.in_pairs())
    assert found.spec == Spec("classification", (2,), "float32", 2)
    assert found.found == {"inputs": "x", "targets": "label"}
    assert found.question == "label from x"
    inputs, targets = found.train.batch(np.arange(4), 0)
    named = load(CustomData(kind="hub:plain", inputs="x", targets="label")).train.batch(
        np.arange(4), 0
    )
    assert torch.equal(inputs, named[0])
    assert torch.equal(targets, named[1])
    assert load(table).spec.task == "own"  # a model of one's own takes them as they are
    with pytest.raises(DataError, match="'Ada'"):  # of several fields none is chosen
        load(CustomData(kind="hub:make").in_pairs())


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({"inputs": "y"}, "items have no field y; they have x, picture, label"),
        ({"inputs": ["age", "name"]}, r'the field name holds text \("Ada"\)'),
        ({"name": "pairs"}, "an item of these data is a tuple: drop both keys"),
    ],
)
def test_what_is_wrong(keys, told):
    with pytest.raises(ConfigError, match=told):
        data(**keys)


def test_an_empty_field_is_named():
    found = data(inputs=["age", "gap"])
    with pytest.raises(DataError, match="the field gap is empty in some items"):
        found.train.batch(np.arange(24), 0)


def test_one_name_alone_or_beside_collate_is_refused():
    with pytest.raises(ValidationError, match="give both or neither"):
        CustomData(kind="hub:make", inputs="x")
    with pytest.raises(ValidationError, match="drop inputs and targets, or collate"):
        CustomData(kind="hub:make", inputs="x", targets="label", collate="hub:make")
