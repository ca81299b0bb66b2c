"""The American spellings of sections and kinds work in every layer, and are never saved."""

from __future__ import annotations

import json
import re

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import (
    config_json_schema,
    load_config,
    load_config_from_dict,
    merge_config_layers,
)
from hpctrain.config.toml_read import parse_toml
from hpctrain.config.toml_write import config_to_toml, dict_to_toml
from hpctrain.errors import ConfigError
from hpctrain.launch.sweep_grid import expand_search_grid

COMMON = """name = "a"
data = {kind = "digits"}
model = {kind = "mlp"}
lr = {base = 0.1}
train = {epochs = 1}
"""
AMERICAN = """[optimizer]
kind = "adamw"
[[optimizer.group]]
kind = "muon"
match = ["*.weight"]
[[regularizer]]
kind = "spectral"
[exchange]
kind = "quantize"
"""
ALIASES = re.compile("optimizer|regularizer|quantize")


def british(text: str) -> str:
    return ALIASES.sub(lambda match: match[0].replace("z", "s"), text)


@pytest.fixture
def write(tmp_path):
    def write_file(text: str, name: str = "a.toml"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write_file


def test_american_and_british_spellings_load_and_save_the_same_config(write):
    path, canonical = write(COMMON + AMERICAN), write(COMMON + british(AMERICAN), "b.toml")
    assert load_config(path).run == load_config(canonical).run
    assert config_to_toml(load_config(path).run) == config_to_toml(load_config(canonical).run)
    assert not ALIASES.search(
        config_to_toml(load_config(path).run) + dict_to_toml(merge_config_layers(path)[0])
    )


def test_a_dictionary_takes_the_aliases_and_is_not_modified():
    tree = parse_toml(COMMON + AMERICAN, "")
    assert (
        load_config_from_dict(tree).run
        == load_config_from_dict(parse_toml(COMMON + british(AMERICAN), "")).run
    )
    assert tree == parse_toml(COMMON + AMERICAN, "")


@pytest.mark.parametrize(("spell_base", "spell_file"), [(british, str), (str, british)])
def test_a_file_and_its_base_may_differ_in_spelling(write, spell_base, spell_file):
    write(COMMON + spell_base(AMERICAN) + "chunk = 256\n", "base.toml")
    text = 'base = "base.toml"\noptimizer = {weight_decay = 0.5}\nexchange = {kind = "quantize"}'
    run = load_config(write(spell_file(text))).run
    assert (run.optimiser.kind, run.optimiser.weight_decay) == ("adamw", 0.5)
    assert run.exchange.chunk == 256  # the other spelling is no change of kind


def test_overrides_and_grids_may_mix_the_spellings(write):
    path = write(COMMON + '[optimiser]\nkind = "adamw"')
    overrides = ["optimiser.clip_norm=2.0", 'regularizer=[{kind="spectral"}]']
    variants = expand_search_grid(["optimizer.weight_decay=0.1,0.2", "exchange.kind=quantize"])
    runs = [load_config(path, [*overrides, *variant.overrides]).run for variant in variants]
    assert [run.optimiser.weight_decay for run in runs] == [0.1, 0.2]
    assert (runs[0].optimiser.clip_norm, runs[0].exchange.kind) == (2.0, "quantise")
    assert len(runs[0].regulariser) == 1


@pytest.mark.parametrize("section", ["[optimizer]", "[[regularizer]]"])
def test_both_spellings_in_one_file_or_dictionary_are_refused(write, section):
    text = f"{COMMON}{section}\n{british(section)}\n"
    alias = section.strip("[]")
    message = f'"{alias}" and "{british(alias)}" are two spellings of the same section'
    with pytest.raises(ConfigError, match=f"a.toml: {message}"):
        load_config(write(text))
    with pytest.raises(ConfigError, match=f"the given dictionary: {message}"):
        load_config_from_dict(parse_toml(text, ""))


def test_an_error_in_an_aliased_section_names_its_line(write):
    with pytest.raises(ConfigError, match=r'line 8: unknown key .*did you mean "momentum"'):
        load_config(write(COMMON + '[optimizer]\nkind = "sgd"\nmomentun = 0.9'))


@pytest.mark.slow
def test_the_schema_accepts_the_aliases():
    schema = config_json_schema()
    for alias in ("optimizer", "regularizer"):
        assert schema["patternProperties"][f"^{alias}$"] == schema["properties"][british(alias)]
    assert '{"const": "quantize"}' in json.dumps(schema["properties"]["exchange"]["oneOf"])


@pytest.mark.parametrize(
    ("kind", "hint"), [("DiLoCo", '"diloco"?'), ("local_sgd", '"average"? That is local SGD')]
)
def test_diloco_and_local_sgd_as_sync_kinds_get_a_hint(write, kind, hint):
    with pytest.raises(ConfigError, match="did you mean") as error:
        load_config(write(f'{COMMON}[[sync]]\nkind = "{kind}"'))
    assert hint in str(error.value)


def test_the_printed_configuration_is_american_and_loads_as_the_same_run(write, capsys):
    path = write(COMMON + british(AMERICAN))
    assert run_command_line(["config", str(path)]) == 0
    printed = capsys.readouterr().out
    assert sorted(ALIASES.findall(printed)) == ["optimizer", "quantize", "regularizer"]
    assert load_config(write(printed, "b.toml")).run == load_config(path).run
