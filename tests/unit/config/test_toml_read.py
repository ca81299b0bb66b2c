"""Mistyped configurations, and the corrections that their error messages must suggest."""

from __future__ import annotations

import pytest

from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.config.toml_read import find_key_line
from hpctrain.errors import ConfigError

FILE = """[data]
kind = "digits"
[model]
kind = "mlp"
[lr]
base = 0.1  # tuned
[batch]
batch_global = 64
[train]
epochs = 1
"""
BASE, LAST = "base = 0.1", "epochs = 1"

TYPOS = [
    # TOML
    (BASE, "base=0,1", 6, "write: base=0.1"),
    (BASE, "base = .1", 6, "write: base = 0.1"),
    (BASE, "base: 0.1", 6, "write: base = 0.1"),
    (BASE, "base = 0.1;", 6, "write: base = 0.1"),
    (BASE, "base = 0.2 / 2", 6, "write the result"),
    (BASE, "base = 0.1\nbase = 0.2", 7, "base is given twice, first on line 6"),
    ('"digits"', "“digits”", 2, 'write: kind = "digits"'),
    ('"digits"', "„digits“", 2, 'write: kind = "digits"'),
    ('"digits"', "digits", 2, 'write: kind = "digits"'),
    ('"digits"', '"digits', 2, 'write: kind = "digits"'),
    ('"digits"', '"digits"\nroot = ~/data', 3, 'write: root = "~/data"'),
    (LAST, "epochs = 1\ncompile = True", 11, "write: compile = true"),
    (LAST, "epochs = 1\nthreads = None", 11, "leave the key out"),
    ("batch_global = 64", "batch_global = 1,024", 8, "write: batch_global = 1024"),
    ("[lr]", "lr:", 5, "write: [lr]"),
    ("[train]\n", "[train] ", 9, "write: [train]\n           epochs = 1"),
    (
        "[train]",
        '[lr]\nschedule = "cosine"\n[train]',
        9,
        "[lr] is given twice, first on line 5",
    ),
    # keys of other programs, and in another table
    ("batch_global", "batch_size", 8, 'unknown key batch.batch_size; did you mean "batch_global"?'),
    ("base", "lr", 6, 'unknown key lr.lr; did you mean "base"?'),
    ("epochs", "max_epochs", 10, 'did you mean "epochs"?'),
    ("[train]", "[optim]\n[train]", 9, 'did you mean "optimizer"?'),
    (LAST, "epochs = 1\nmomentum = 0.9", 11, 'did you mean "momentum" in [optimizer]?'),
    (LAST, "epochs = 1\nseed = 3", 11, 'did you mean "seed" above all tables?'),
    (LAST, "epochs = 1\ngpus = 4", 11, "the launcher says how many"),
    # values
    (LAST, 'epochs = 1\nprecision = "16-mixed"', 11, 'did you mean "bfloat16"?'),
    (BASE, 'base = "0,1"', 6, "must be a number, such as 0.5; write 0.1"),
    (BASE, 'base = 1\nschedule = "linear"', 7, "wsd, step, package.module:function"),
    ('"mlp"', '"mlp"\nwidths = 32', 5, "must be a list, such as [16, 32]; write [32]"),
    ('"mlp"', '"mine.net"', 4, 'did you mean "mine:net"?'),
    ('"mlp"', '"mine.py:net"', 4, 'write "mine:net"'),
    ("[train]", '[evaluate]\nmetrics = "mine.f1"\n[train]', 10, 'write "mine:f1"'),
    ("[train]", '[sync]\nkind = "average"\n[train]', 9, "write [[sync]], not [sync]"),
    (
        '[model]\nkind = "mlp"',
        "",
        None,
        'table model is missing, such as [model] with kind = "cnn"',
    ),
]


@pytest.mark.parametrize(("right", "typed", "line", "answer"), TYPOS)
def test_a_toml_mistake_is_reported_with_its_line_and_a_correction(
    tmp_path, right, typed, line, answer
):
    assert right in FILE
    path = tmp_path / "a.toml"
    path.write_text(FILE.replace(right, typed, 1))
    with pytest.raises(ConfigError) as caught:
        load_config(path)
    message = str(caught.value)
    assert message.startswith(f"{path}, line {line}: " if line else f"{path}: "), message
    assert answer in message
    assert message.count(str(path)) == 1, "one mistake, one message"
    assert "pattern" not in message


def test_hints_for_set_and_dictionaries_give_the_full_key():
    with pytest.raises(
        ConfigError, match=r'--set: unknown key epochs; did you mean "train.epochs"'
    ):
        load_config(None, ["epochs=3"])
    with pytest.raises(ConfigError, match="lr = 0.1: must be a table.* write lr.base = 0.1"):
        load_config(None, ["lr=0.1"])
    with pytest.raises(ConfigError, match=r'key lr.base; did you mean \{"lr": \{"base": ...\}\}'):
        load_config_from_dict({"lr.base": 0.1})


def test_the_line_of_a_key_is_found_despite_multiline_values_and_arrays():
    text = 'a = """\nb = 1\n"""\n[[c]]\nb = [\n  1,\n]\n[[c]]\n"b" = 2\nd.e = { f = 3 }\n'
    places = {
        ("a",): 1,
        ("c", 0): 4,
        ("c", 0, "b"): 5,
        ("c", 1, "b"): 9,
        ("c", 1, "d", "e", "f"): 10,
    }
    assert {key: find_key_line(text, key) for key in places} == places
    assert find_key_line(text, ("nothing",)) == 0


@pytest.mark.parametrize("kind", ["digits.", "digits,", "\uff44\uff49\uff47\uff49\uff54\uff53"])
def test_a_kind_with_stray_punctuation_or_full_width_letters_gets_a_suggestion(kind):
    with pytest.raises(ConfigError, match='did you mean "digits"'):
        load_config_from_dict({"data": {"kind": kind}})
