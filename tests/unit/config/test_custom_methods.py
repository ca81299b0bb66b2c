"""The methods of docs/development/add-a-method.md train and resume; invalid ones are refused."""

from __future__ import annotations

import re
import subprocess
import sys
import types
from pathlib import Path

import pytest
from contract.custom_method import collect_checks

from hpctrain.batch import CustomBatch
from hpctrain.builders.batch import build_policy
from hpctrain.config.loader import config_json_schema, load_config, load_config_from_dict
from hpctrain.config.toml_write import config_to_toml
from hpctrain.errors import ConfigError

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/development/add-a-method.md").read_text()
EXAMPLES = re.findall(r"^```python\n(.*?)^```", PAGE, re.S | re.M)
OTHERS = (ROOT / "docs" / "examples" / "methods.py").read_text()
TREE = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp"},
    "lr": {"base": 0.01},
    "train": {"steps": 5},
}
METHODS = {
    "exchange": {"kind": "mine:Vote", "strength": 0.02},
    "sync": [{"kind": "mine:Halfway", "part": 0.25, "every": 4}],
    "batch": {"kind": "mine:Doubling", "epochs": 0.5, "batch_max": 512},
    "regulariser": [{"kind": "mine:Lasso"}],
}


@pytest.fixture(autouse=True)
def user_module(monkeypatch: pytest.MonkeyPatch) -> types.ModuleType:
    """The page's examples as one module that Python finds."""
    module = types.ModuleType("mine")
    monkeypatch.setitem(sys.modules, "mine", module)
    exec(compile("\n".join(EXAMPLES), "mine.py", "exec"), vars(module))
    exec(compile(OTHERS, "mine.py", "exec"), vars(module))
    return module


def tree_with(where: str) -> dict:
    none = {"exchange": {"kind": "none"}} if where == "sync" else {}
    return TREE | none | {where: METHODS[where]}


def test_the_examples_are_short():
    assert max(len(example.splitlines()) for example in EXAMPLES) <= 50


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["mine:Lookahead", "mine:Halfway", "mine:Doubling", "mine:Lasso"])
def test_the_documented_examples_pass_the_contract_checks(kind):
    for check in collect_checks(kind, "").values():
        check()


@pytest.mark.slow
def test_the_documented_command_checks_a_custom_method_in_any_folder(tmp_path):
    argv = re.search(r"^python (-m pytest) (\S+) (--own \S+) --keys '(.*)'$", PAGE, re.M)
    assert argv is not None
    (tmp_path / "mine.py").write_text("\n".join(EXAMPLES))
    command = [*argv[1].split(), str(ROOT / argv[2]), *argv[3].split(), f"--keys={argv[4]}"]
    command += ["-k", "not launched"]  # tests/trainings/test_documented_methods.py starts faster
    done = subprocess.run(
        [sys.executable, *command, "-q", "-p", "no:cacheprovider"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout
    assert re.search(r"^1\d passed", done.stdout, re.M)


@pytest.mark.parametrize("where", METHODS)
def test_a_custom_methods_settings_survive_a_toml_round_trip(where, tmp_path, user_module):
    run = load_config_from_dict(tree_with(where)).run
    (tmp_path / "config.toml").write_text(config_to_toml(run))
    again = load_config(tmp_path / "config.toml").run
    assert again == run
    config = getattr(again, where)
    tree = METHODS[where]
    if isinstance(tree, list):
        (config,), (tree,) = config, tree
    assert type(config) is getattr(user_module, tree["kind"].partition(":")[2])
    assert tree.items() <= config.model_dump().items()


def test_a_config_object_is_accepted_in_place_of_a_toml_table(user_module):
    custom = user_module.Vote(strength=0.5)
    run = load_config_from_dict(TREE | {"exchange": custom}).run
    assert run.exchange is custom
    assert 'kind = "mine:Vote"' in config_to_toml(run)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"kind": "mine:Vote", "strengt": 1}, 'strengt; did you mean "strength"'),
        ({"kind": "mine:Vote", "strength": -1}, "exchange.strength = -1: must be greater than 0"),
        ({"kind": "mine:Veto"}, "has no attribute 'Veto'"),
        ({"kind": "nobody_has_this:Vote"}, "No module named 'nobody_has_this'. Python must find"),
        ({"kind": "mine:VoteExchange"}, "write a class that derives from hpctrain.exchange.Exch"),
        ({"kind": "mine:Lasso"}, "is another class; write a class that derives from hpctrain.exc"),
        ({"kind": "mine:Field"}, "is a function; write a class"),
        ({"kind": "os:system"}, "functions of Python's standard library are not allowed"),
        ({"kind": "mine:os_system"}, "functions of Python's standard library are not allowed"),
        ({"kind": "mine:Bare"}, "lacks the method build, which builds the implementation"),
        ({"kind": "mine:Named"}, "has a field `kind`: remove it"),
    ],
)
def test_an_invalid_custom_method_is_reported(table, message, user_module):
    source = '''
from os import system as os_system
class Bare(ExchangeTable):
    """Nothing to run."""
class Named(Vote):
    kind: str = "named"
'''
    exec(source, vars(user_module))
    with pytest.raises(ConfigError, match=re.escape(message)):
        load_config_from_dict(TREE | {"exchange": table})


@pytest.mark.slow
def test_the_schema_allows_extra_keys_only_for_custom_methods():
    schema = config_json_schema()
    for name in ("ExchangeTable", "RuleTable", "CustomBatch", "RegularizerTable"):
        assert schema["$defs"][name]["additionalProperties"] is True
    assert schema["$defs"]["Dense"]["additionalProperties"] is False


def test_a_batch_policy_function_is_imported_only_when_it_is_built():
    table = {"kind": "nobody_has_this:make", "batch_max": 512}
    policy = load_config_from_dict(TREE | {"batch": table | {"args": {"every": 3}}}).run.batch
    assert isinstance(policy, CustomBatch)
    with pytest.raises(ConfigError, match="No module named 'nobody_has_this'"):
        build_policy(policy)
    with pytest.raises(ConfigError, match="No module named 'nobody_has_this'"):
        load_config_from_dict(TREE | {"batch": table | {"patience": 3}})
