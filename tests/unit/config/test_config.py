"""Layers, origins, round trips and error texts of the configuration."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from hpctrain.cli.main import app
from hpctrain.clock import TrainingClock
from hpctrain.config.loader import (
    LoadedConfig,
    config_json_schema,
    load_config,
    load_config_from_dict,
    parse_cli_overrides,
)
from hpctrain.config.toml_write import config_to_toml, format_toml_value
from hpctrain.config_base import Train
from hpctrain.errors import ConfigError
from hpctrain.runs.file_formats import add_version_header

MINIMAL = """
[data]
kind = "digits"
[model]
kind = "mlp"
[lr]
base = 0.1
[train]
epochs = 1
"""


@pytest.fixture
def write(tmp_path: Path):
    def _write(text: str, name: str = "a.toml") -> Path:
        path = tmp_path / name
        path.write_text(text)
        return path

    return _write


def error_of(source: Path | None, *overrides: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load_config(source, overrides)
    return str(caught.value)


def origin(loaded: LoadedConfig, key: str) -> str:
    return next(where for name, _, where in loaded.iter_values_with_sources() if name == key)


def test_the_built_in_configuration_is_valid_and_has_the_auto_backend():
    run = load_config(None).run
    assert run.name == "digits"
    assert run.exchange.dense_backend == "auto"


@pytest.mark.parametrize(
    ("header", "key", "meant"),
    [
        ("", 'autocast = "off"', "auto"),
        ("# hpctrain 0.2.0, format 1\n", 'autocast = "off"', "horovod"),
        ("", 'precision = "float32"', "horovod"),
    ],
)
def test_the_horovod_default_saved_by_release_0_1_0_is_read_as_auto(write, header, key, meant):
    text = config_to_toml(load_config(write(MINIMAL), ["exchange.dense_backend=horovod"]).run)
    text = header + text.replace('precision = "auto"', key)
    assert load_config(write(text)).run.exchange.dense_backend == "horovod"  # a person's own file
    write("{}", "env.json")
    assert load_config(write(text, "config.toml")).run.exchange.dense_backend == meant


def test_a_saved_run_keeps_a_rule_order_that_new_runs_may_not_use(write):
    """Release 0.1.0 allowed it. A resume adds today's version header, which must not matter."""
    text = (
        MINIMAL
        + """
[exchange]
kind = "none"
[[sync]]
kind = "qsparse"
[[sync]]
kind = "gossip"
"""
    )
    assert "put it last" in error_of(write(text))
    write("{}", "env.json")
    for saved in (text, add_version_header(text)):
        assert len(load_config(write(saved, "config.toml")).run.sync) == 2


def test_a_configuration_survives_a_toml_round_trip(write):
    for source in [None, write(MINIMAL)]:
        run = load_config(source).run
        again = load_config(write(config_to_toml(run), "again.toml")).run
        assert again == run


def test_the_config_command_prints_a_loadable_file(write):
    printed = CliRunner().invoke(app, ["config"]).stdout
    assert load_config(write(printed, "mine.toml")).run.name == "mine"
    named = CliRunner().invoke(app, ["config", "--set", "name=kept"]).stdout
    assert load_config(write(named, "mine.toml")).run.name == "kept"
    # All kinds of [lr] have the same keys, so those of the file stay.
    scaled = load_config(write(printed), ["lr.kind=sqrt", "lr.reference_batch=64"]).run
    assert (scaled.lr.kind, scaled.lr.base) == ("sqrt", 0.1)


def test_set_overrides_the_file_which_overrides_its_base_and_the_defaults(write, tmp_path):
    write(MINIMAL + "[batch]\nbatch_global = 10\nmicro_batch = 5\n", "base.toml")
    path = write('base = "base.toml"\nseed = 3\n[batch]\nbatch_global = 20\n', "top.toml")
    loaded = load_config(path, ["lr.base=0.5"])
    assert (loaded.run.batch.batch_global, loaded.run.batch.micro_batch) == (20, 5)
    assert loaded.run.lr.base == 0.5
    assert loaded.run.name == "top"
    assert origin(loaded, "batch.batch_global").endswith("top.toml")
    assert origin(loaded, "batch.micro_batch").endswith("base.toml")
    assert origin(loaded, "lr.base") == "--set"
    assert origin(loaded, "exchange.wire_dtype") == "default"


def test_a_changed_kind_replaces_the_table_of_the_base(write):
    write(MINIMAL.replace('kind = "mlp"', 'kind = "cnn"\nchannels = [4]'), "base.toml")
    path = write('base = "base.toml"\n[model]\nkind = "mlp"\n', "top.toml")
    assert load_config(path).run.model.kind == "mlp"


def test_a_cycle_of_base_files_is_refused(write):
    write('base = "b.toml"', "a.toml")
    assert "circle" in error_of(write('base = "a.toml"', "b.toml"))


def test_a_missing_file_gets_the_closest_name_suggested(write, tmp_path):
    write(MINIMAL, "digits.toml")
    message = error_of(tmp_path / "digts.toml")
    assert "no such file" in message
    assert "did you mean" in message
    assert "digits.toml" in message


@pytest.mark.parametrize("name", ["Müller.toml", "数据.toml", "_try.toml", "(2) my.toml"])
def test_a_run_name_is_sanitized_alike_from_a_file_name_and_from_set(write, name):
    path = write(MINIMAL, name)
    by_file = load_config(path).run.name
    assert by_file.isascii()
    assert load_config(write(MINIMAL), [f"name={path.stem}"]).run.name == by_file
    assert "name names a folder" in error_of(path, "name=runs/a").replace(' = "runs/a":', "")


def test_a_byte_order_mark_is_skipped_and_utf_16_is_refused(tmp_path):
    path = tmp_path / "a.toml"
    path.write_text(MINIMAL, "utf-8-sig")
    assert load_config(path).run.name == "a"
    path.write_text(MINIMAL, "utf-16")
    assert "not UTF-8" in error_of(path)


TYPED = [
    ("train.steps=1e5", "--set: train.steps = 100000.0: must be an integer; write 100000"),
    ("record.tensorboard=True", 'record.tensorboard = "True": must be true or false'),
    ("lr.base=.5", 'lr.base = ".5": must be a number, such as 0.5'),
    ("model.widths=16,32", "must be a list, such as [16, 32]"),
    ("train.device=gpu", 'did you mean "cuda"?'),
    ("train.device=CPU", 'did you mean "cpu"?'),
    ("data.kind=Digit", '--set: data.kind = "Digit"; did you mean "digits"?'),
    ("LR.base=1", '--set: unknown key LR; did you mean "lr"?'),
]


@pytest.mark.parametrize(("override", "message"), TYPED)
def test_common_typos_get_a_correction(write, override, message):
    assert message in error_of(write(MINIMAL), override)


def test_string_keys_accept_numbers_and_durations_accept_clock_times(write):
    path = write(MINIMAL + "[checkpoint]\nevery_s = 01:30:00\n")
    run = load_config(path, ["name=4711", "data.root=2024.10"]).run
    assert (run.name, run.data.root, run.checkpoint.every_s) == ("4711", "2024.10", 5400.0)


def test_broken_toml_names_file_and_line(write):
    message = error_of(write("[data\n"))
    assert "a.toml" in message
    assert "line 1" in message


CASES = [
    ("[batch]\nbatch_globl = 3", ["a.toml", "batch.batch_globl", 'did you mean "batch_global"']),
    ("[exchnge]\nkind = 'dense'", ["unknown key exchnge", 'did you mean "exchange"']),
    ("[batch]\nbatch_global = 'many'", ["batch.batch_global", '"many"', "integer"]),
    ("[batch]\nbatch_global = 0", ["batch.batch_global", "0", "greater than or equal to 1"]),
    ("[exchange]\nkind = 'densee'", ["exchange.kind", '"densee"', "dense"]),
    ("[exchange]\nwire_dtype = 'float17'", ["exchange.wire_dtype", 'did you mean "float16"']),
    ("[optimiser]\nkind = 'adamm'", ["optimizer", "adamm", "adamw"]),
    ("[checkpoint]\nevery_s = 'soon'", ["checkpoint.every_s", "soon", "30m"]),
    ("[watchdog]\nwarn_s = 60\nabort_s = 10", ["watchdog", "abort_s"]),
]


@pytest.mark.parametrize(("extra", "parts"), CASES)
def test_an_error_names_file_key_allowed_values_and_closest_match(write, extra, parts):
    message = error_of(write(MINIMAL + extra))
    for part in parts:
        assert part in message, message
    assert "\n" not in message.strip(), "one mistake, one line"


def test_an_unknown_key_lists_the_keys_of_the_chosen_kind(write):
    message = error_of(write(MINIMAL.replace('kind = "mlp"', 'kind = "mlp"\nwidth = 3')))
    assert "model.width" in message
    assert "widths" in message


def test_keys_in_error_messages_omit_pydantics_union_tags(write):
    path = write(MINIMAL)
    assert ": [optimizer] nesterov" in error_of(path, "optimiser.nesterov=true")
    assert ": [model] " in error_of(path, "model={kind = 'gpt', n_head = 3, d_model = 8}")
    custom = "model={kind = 'a.b:c', args = 3}"
    assert "model.args = 3: must be" in error_of(path, custom)


def test_an_unknown_kind_lists_the_allowed_kinds(write):
    message = error_of(write(MINIMAL.replace('"mlp"', '"resnet2"')))
    assert "\n" not in message
    assert 'model.kind = "resnet2"; did you mean "resnet20"?' in message
    for member in ("logistic", "mlp", "cnn", "resnet20", "gpt"):
        assert member in message


def test_a_missing_kind_and_a_scalar_for_a_section_are_reported(write):
    assert "model.kind is missing (allowed: logistic, mlp" in error_of(
        write(MINIMAL.replace('kind = "mlp"', "widths = [3]"))
    )
    of_group = 'optimiser={kind = "adamw", group = [{match = ["*"]}]}'
    assert "optimizer.group.0.kind is missing (allowed: muon" in error_of(write(MINIMAL), of_group)
    assert "model = 3: must be a table" in error_of(write(MINIMAL), "model=3")
    assert "train = 3: must be a table" in error_of(write(MINIMAL), "train=3")


def test_epochs_and_steps_conflict_in_one_file_but_an_override_replaces_either(write):
    path = write(MINIMAL.replace("epochs = 1", "epochs = 1\nsteps = 3"))
    assert "exactly one of epochs, samples, steps" in error_of(path)
    train = load_config(write(MINIMAL), ["train.steps=3"]).run.train
    assert (train.epochs, train.steps) == (None, 3)


@pytest.mark.parametrize("kind", ["text", "libsvm", "images"])
def test_overriding_the_test_file_drops_the_test_fraction(kind, write):
    data = f'kind = "{kind}"\ntrain = "a"\ntest_fraction = 0.05'
    path = write(MINIMAL.replace('kind = "digits"', data))
    assert load_config(path, ["data.test=b"]).run.data.test == "b"


@pytest.mark.parametrize(("batch", "total"), [(32, 2880), (64, 2880), (80, 2880), (500, 5760)])
def test_a_length_in_steps_counts_the_short_last_batch_of_each_epoch(batch, total):
    steps = 60 if batch == 500 else 30 * -(-96 // batch)
    assert TrainingClock.from_config(Train(steps=steps), 96, batch).total_samples == total


def test_impossible_combinations_are_refused(write):
    path = write(MINIMAL)
    assert "float64" in error_of(path, "train.dtype=float64", "exchange.wire_dtype=float16")
    assert "nccl" in error_of(path, "exchange.dense_backend=nccl", "train.device=cpu")
    apart = [
        "exchange.kind=topk",
        "exchange.scope=node",
        'sync=[{kind="average",momentum="reset"}]',
    ]
    assert 'set exchange.gives = "gradient"' in error_of(path, *apart)
    apart = ["exchange.kind=none", 'sync=[{kind="average",momentum="mix"}]']
    assert 'set "keep" or "reset"' in error_of(path, "optimiser.kind=torch.optim:RMSprop", *apart)
    assert "precision" in error_of(path, "train.precision=tf32", "train.device=cpu")


def test_a_renamed_key_is_accepted_and_shown_under_its_new_name(write):
    path = write(MINIMAL.replace("epochs = 1", 'epochs = 1\nautocast = "bfloat16"'))
    assert ("train.precision", '"bfloat16"', str(path)) in load_config(
        path
    ).iter_values_with_sources()
    assert load_config(path, ["train.precision=tf32"]).run.train.precision == "tf32"
    assert load_config(path, ["train.autocast=off"]).run.train.precision == "float32"
    assert 'train.precision = "fp16"' in error_of(path, "train.autocast=fp16")


GROWING = ["batch.kind=goodput", "batch.batch_global=64", "batch.batch_max=512"]
DIVERSE = ["batch.kind=divebatch", *GROWING[1:]]
ASYNCHRONOUS = 'sync=[{kind = "average", unit = "total_steps"}]'
APART = ["exchange.kind=none", 'sync=[{kind = "average"}]']
ADASCALE = ["lr.kind=adascale", "lr.reference_batch=64"]

BATCH_CASES = [
    (["batch.kind=goodput"], ["batch.batch_max is missing"]),
    ([*GROWING, "batch.batch_max=63"], ["[batch]", "batch_max = 63 is below the start"]),
    ([*GROWING, "batch.measure=off"], ["[batch]", "contradict"]),
    (["batch.kind=goodputt"], ["batch.kind", 'did you mean "goodput"', "normtest"]),
    ([*GROWING, "batch.delta=1"], ["unknown key batch.delta", "efficiency_floor"]),
    ([*DIVERSE, "exchange.kind=topk"], ["divebatch", 'exchange.kind = "dense"', "goodput"]),
    ([*DIVERSE, *APART], ["divebatch", 'exchange.kind = "dense"']),
    ([*DIVERSE, "optimiser.sharded=true"], ["divebatch", "no optimizer.sharded"]),
    ([*DIVERSE, "batch.estimator=oracle", *APART], ["divebatch", 'exchange.kind = "dense"']),
    ([*DIVERSE, "batch.rescale_lr=true", "lr.kind=linear", "lr.reference_batch=64"],
     ["rescale_lr", 'lr.kind = "linear"']),
    ([*GROWING, "exchange.kind=none", ASYNCHRONOUS], ["asynchronously", 'batch.kind = "fixed"']),
    ([*GROWING, "train.steps=9", "lr.schedule=cosine"], ["train.steps", "train.samples"]),
    ([*GROWING, "train.steps=9", "lr.schedule=wsd"], ["train.steps", '"wsd"', "train.samples"]),
    ([*GROWING, "train.steps=9", "lr.schedule=my:own"], ["train.steps", '"my:own"']),
    ([*ADASCALE, "batch.measure=off"], ["adascale", "drop measure"]),
    ([*ADASCALE, "optimiser.kind=adamw"], ["adascale", 'lr.kind = "sqrt"']),
    (["optimiser={momentum = 0.9, half_life_batch = 64}", "exchange.kind=topk"],
     ["half_life_batch", 'exchange.gives = "gradient"']),
    (['optimiser={kind = "adamw", group = [{kind = "muon", match = ["*"]}]}', "exchange.kind=topk",
      "exchange.gives=update"],
     ["[[optimizer.group]]", 'exchange.gives = "gradient"']),
]  # fmt: skip


@pytest.mark.parametrize(("overrides", "parts"), BATCH_CASES)
def test_an_inconsistent_batch_policy_is_refused_in_one_line(write, overrides, parts):
    message = error_of(write(MINIMAL), *overrides)
    for part in parts:
        assert part in message, message
    assert "\n" not in message


@pytest.mark.parametrize(
    "overrides",
    [
        [*GROWING, "exchange.kind=topk"],
        [*GROWING, *APART],
        [*GROWING, "train.steps=9"],
        [*DIVERSE, "batch.rescale_lr=true"],
        [*ADASCALE, *GROWING],
        ["exchange.kind=none", ASYNCHRONOUS],
        ["batch.kind=replay", "batch.plan=runs/old", "batch.measure=off", *ADASCALE],
        ["optimiser={momentum = 0.9, half_life_batch = 64}"],
    ],
)
def test_a_valid_batch_policy_survives_a_toml_round_trip(write, overrides):
    run = load_config(write(MINIMAL), overrides).run
    assert load_config(write(config_to_toml(run), "again.toml")).run == run


def test_two_errors_are_both_reported(write):
    message = error_of(write(MINIMAL), "batch.batch_global=0", "lr.bass=1")
    assert len(message.splitlines()) >= 2


def test_overrides_take_toml_values_and_bare_words():
    tree = parse_cli_overrides(["a.b=1", "a.c=[1, 2]", "d=word", 'e="x=y"', "f=true", "g=1e-3"])
    assert tree == {"a": {"b": 1, "c": [1, 2]}, "d": "word", "e": "x=y", "f": True, "g": 1e-3}


@pytest.mark.parametrize("text", ["novalue", "=3", "a..b=1"])
def test_a_malformed_override_shows_the_expected_form(text):
    with pytest.raises(ConfigError, match="table.key=value"):
        parse_cli_overrides([text])


def test_mapping_is_validated_like_a_file():
    tree = {"data": {"kind": "digits"}, "model": {"kind": "mlp"}, "lr": {"base": 0.1},
            "train": {"steps": 2}}  # fmt: skip
    assert load_config_from_dict(tree).run.train.steps == 2
    with pytest.raises(ConfigError, match="table lr is missing"):
        load_config_from_dict({key: tree[key] for key in ("data", "model", "train")})


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_any_string_survives_a_toml_round_trip(text):
    from hpctrain.config.toml_read import tomllib

    assert tomllib.loads(f"v = {format_toml_value(text)}")["v"] == text


@pytest.mark.slow
def test_schema_describes_every_key_and_allows_base():
    schema = config_json_schema()
    assert "base" in schema["properties"]
    undocumented = [
        f"{name}.{key}"
        for name, model in schema["$defs"].items()
        for key, entry in model.get("properties", {}).items()
        if "description" not in entry
    ]
    assert not undocumented, f"keys without a help sentence: {undocumented}"
    json.dumps(schema)


@pytest.mark.cold
def test_check_runs_without_a_launcher(write):
    code = (
        "import sys\nfrom hpctrain.cli.main import run_command_line\n"
        "check = ['check', sys.argv[1], '--set']\n"
        "assert run_command_line([*check, 'lr.base=0.2']) == 0\n"
        "sys.exit(run_command_line([*check, 'lr.bas=0.2']))\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, str(write(MINIMAL))],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 78, done.stderr
    assert "good" in done.stdout
    assert 'did you mean "base"' in done.stderr


@pytest.mark.slow
def test_every_key_has_a_description():
    for name, definition in config_json_schema()["$defs"].items():
        for key, descriptions in definition["properties"].items():
            assert descriptions.get("description"), f"{name}.{key}"
