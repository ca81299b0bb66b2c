"""Functions named in a configuration are called, reported or refused by their origin."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from hpctrain.config_base import find_external_functions, import_user_function
from hpctrain.errors import ConfigError


@pytest.fixture
def workdir(tmp_path, monkeypatch):
    """The working directory, with modules in it that nobody has loaded."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    yield tmp_path
    for name in set(sys.modules) - before:
        del sys.modules[name]


@pytest.mark.parametrize(
    "kind",
    ["os:system", "subprocess:run", "builtins:eval", "own_one:system", "own_one:hidden"],
)
def test_standard_library_functions_are_not_called(kind, workdir):
    Path("own_one.py").write_text(
        "from functools import partial\nfrom os import system\nhidden = partial(system, 'true')\n"
    )
    with pytest.raises(ConfigError, match=f'data.kind = "{kind}": functions of Python\'s standard'):
        import_user_function("data", kind)


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("own_two:make", ()),
        ("own_two:some", ()),
        ("own_two:pick", ([],)),
        ("own_two:Net", ()),
        ("torch.utils.data:default_collate", ([],)),
    ],
)
def test_user_and_package_functions_are_called(kind, arguments, workdir):
    Path("own_two.py").write_text(
        "from functools import lru_cache, partial\nfrom operator import itemgetter\n"
        "from collections import OrderedDict\n"
        "@lru_cache\ndef make(): ...\n"
        "some = partial(make)\npick = itemgetter(0)\nclass Net(OrderedDict): ...\n"
    )
    assert callable(import_user_function("data.collate", kind, *arguments))


def test_no_module_is_imported_from_a_world_writable_directory(workdir):
    Path("own_three.py").write_text("def make(): ...\n")
    workdir.chmod(0o1777)
    with pytest.raises(ConfigError, match=r"No module named 'own_three'.*such as /tmp"):
        import_user_function("data", "own_three:make")
    workdir.chmod(0o755)
    assert callable(import_user_function("data", "own_three:make"))


def test_external_functions_are_listed_without_being_imported(workdir):
    Path("own_four.py").write_text("raise SystemExit\n")
    near = workdir / "runs"
    near.mkdir()
    tree = {
        "data": {"kind": "own_four:make", "collate": "yaml_of_nobody:x"},
        "model": {"kind": "cnn"},
        "optimiser": {"kind": "torch.optim:RMSprop", "group": [{}, {"kind": "nobodys:x"}]},
        "lr": {"schedule": "cosine"},
    }
    names = list(find_external_functions(tree, near))
    assert names[0].startswith('optimizer.kind = "torch.optim:RMSprop" (/')
    assert names[1:] == ['optimizer.group.kind = "nobodys:x"', 'data.collate = "yaml_of_nobody:x"']


def read_rows(table, kind):
    return table, kind


def test_a_function_may_have_arguments_named_table_and_kind():
    found = import_user_function("data", f"{__name__}:read_rows", table="sales", kind="daily")
    assert found is read_rows
