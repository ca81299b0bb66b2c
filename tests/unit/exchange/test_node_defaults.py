"""The settings that top-k chooses for Adam, and the keys that keep it from choosing."""

from __future__ import annotations

import math

import pytest
import torch
from contract.rig import ExchangeCase, ExchangeRig
from pydantic import ValidationError
from torch import nn

from hpctrain.cli.print_config import config as print_config
from hpctrain.config.loader import load_config
from hpctrain.exchange import Auto, Topk
from hpctrain.exchange.topk.lookup_tables import has_vocabulary_layer
from hpctrain.exchange.topk.node_defaults import (
    NodeDefaults,
    choose_dense_steps,
    choose_density,
    choose_ranks,
)
from hpctrain.launch.submit_api import _write_config_as_toml
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP

COMPACT = {"index": "elias_fano", "values": "log4"}


def chosen_for(config, n_senders=8, shapes=((768, 768), (768,)), **keys):
    """Return the keys that the choice changes."""
    defaults = NodeDefaults(shapes=shapes, **keys)
    defaults.choose(config, n_senders)
    before = config.model_dump()
    return {key: value for key, value in defaults.apply_to(config) if value != before[key]}


def test_the_density_rises_with_the_nodes_to_five_percent():
    assert [choose_density(nodes) for nodes in (2, 3, 4, 5, 256)] == [0.02, 0.03, 0.04, 0.05, 0.05]
    assert Topk().density == 0.01
    assert chosen_for(Topk().for_loop(""), 1) == {}


@pytest.mark.parametrize(
    ("shapes", "keys", "density", "low_rank"),
    [
        ([(768, 768), (50257, 768)], {}, 0.02, 8),
        ([(64, 64), (256, 64)], {}, 0.04, 8),
        ([(16, 4096), (4096, 16)], {}, 0.05, 0),  # adapters are too narrow for a part
        ([(768, 768)], {"low_rank": 0}, 0.05, 0),
        ([(768, 768)], {"low_rank": 3}, 0.04, 3),
    ],
)
def test_the_density_falls_only_as_far_as_the_part_makes_up_for(shapes, keys, density, low_rank):
    chosen = keys | chosen_for(Topk(**keys).for_loop(""), shapes=shapes)
    assert (chosen["density"], chosen["low_rank"]) == (density, low_rank)


@pytest.mark.parametrize(
    ("layer", "expected"),
    [
        (lambda: nn.Linear(768, 50257), True),
        (lambda: nn.Linear(768, 50257).requires_grad_(False), False),
        (lambda: nn.Embedding(30522, 384), False),
        (lambda: nn.Linear(768, 3072), False),
        (lambda: nn.Linear(10, 512), False),
    ],
    ids=["output layer", "frozen", "table", "hidden layer", "few inputs"],
)
def test_a_trained_output_layer_over_a_vocabulary_marks_a_language_model(layer, expected):
    with torch.device("meta"):
        assert has_vocabulary_layer(nn.Sequential(nn.Linear(4, 4), layer())) == expected


def test_a_language_model_gets_more_than_the_start_only_on_more_than_two_nodes():
    start = {"dense_steps": 30, "dense_share": 0.1}
    config = Topk().for_loop("")
    assert chosen_for(config, 2, is_language_model=True) == start
    common = start | {"density": 0.02, "low_rank": 8, **COMPACT}
    assert chosen_for(config, 3, is_language_model=True) == chosen_for(config, 2) == common


def test_a_table_gets_one_direction_and_a_small_head_nearly_all():
    shapes = [(30522, 384), *[(384, 384), (1536, 384)] * 12, (16, 384)]
    assert choose_ranks(shapes, 8) == [1, *[8] * 24, 16]
    assert choose_ranks([(64, 64), (256, 64), (16, 384)], 8) == [1, 2, 0]


@pytest.mark.parametrize(
    ("length", "warmup", "steps"),
    [(math.inf, 0, 30), (10_000, 0, 30), (10_000, 60, 80), (500, 60, 50), (100, 0, 10), (4, 0, 0)],
)
def test_the_start_outlasts_the_warm_up_within_a_tenth_of_the_run(length, warmup, steps):
    assert choose_dense_steps(length, warmup) == steps


@pytest.mark.parametrize(
    "keys",
    [
        {"density": 0.01},
        {"warmup_steps": 0},
        {"warmup_steps": 20},
        {"index": "block16"},
        {"index": "uint32"},
        {"values": "float16"},
        {"values": "sign"},
        {"algorithm": "gather"},
        {"algorithm": "exclusive"},
        {"feedback": False, "values": "float32"},
        {"rule": "plain"},
        {"gives": "update"},
    ],
    ids=str,
)
def test_a_named_key_keeps_the_earlier_defaults(keys):
    assert chosen_for(Topk(**keys).for_loop("")) == {}


def test_a_tuned_density_and_the_kind_auto_keep_the_earlier_defaults():
    for config in (Topk(gives="gradient", tune={"cost": "bits"}), Auto(gives="gradient")):
        defaults = NodeDefaults()
        defaults.choose(config, 8)
        assert defaults.chosen == {}


@pytest.mark.parametrize(
    "keys", [{}, {"algorithm": "owner"}, {"dense_steps": 0}, {"dense_steps": 99}, COMPACT], ids=str
)
def test_the_new_keys_leave_the_others_to_be_chosen(keys):
    expected = {"density": 0.02, "dense_steps": 30, "low_rank": 8, **COMPACT}
    if "dense_steps" not in keys:
        expected["dense_share"] = 0.1
    unset = {key: value for key, value in expected.items() if key not in keys}
    assert chosen_for(Topk(**keys).for_loop("")) == unset


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"dense_steps": 3, "warmup_steps": 4}, "drop one of the two"),
        ({"dense_steps": -1}, "greater than or equal to 0"),
        ({"algorithm": "exclusive", "values": "log4"}, "suits only selected elements"),
        ({"feedback": False, "values": "log4"}, "rounding error is lost"),
    ],
)
def test_keys_that_contradict_each_other_are_refused(keys, message):
    with pytest.raises(ValidationError, match=message):
        Topk(**keys)


@pytest.mark.parametrize(
    ("keys", "node_of", "groups", "density"),
    [
        ({}, [0, 0, 0, 0], None, None),
        ({}, [0, 0, 1, 1], None, 0.02),
        ({}, [0, 0, 1, 2], None, 0.03),
        ({"hierarchy": False}, [0, 0, 1, 1], None, 0.04),
        ({}, [0, 1, 2, 3], "nodes:2", 0.04),
    ],
    ids=["one node", "two nodes", "three nodes", "ranks", "two groups"],
)
def test_the_selecting_nodes_or_ranks_count(keys, node_of, groups, density):
    def program(comm):
        case = ExchangeCase("", Topk(dense_below=20, **keys).for_loop(""), groups=groups)
        exchange = ExchangeRig(comm, case).exchange
        exchange.enable_adam_rule(range(6))
        counters = exchange.state().counters
        exchange.close()
        return counters.get("chosen_density")

    assert run_threads(4, program, node_of=node_of) == [density] * 4


@pytest.mark.parametrize("named", [{}, {"density": 0.01}, {"values": "float16"}], ids=str)
@pytest.mark.parametrize("way", ["config", "submit"])
def test_a_copy_of_a_configuration_leaves_unset_keys_unset(way, named, tmp_path, capsys):
    exchange = {"kind": "topk", **named}
    if way == "submit":
        tables = {"optimiser": {"kind": "adamw"}, "train": {"steps": 9}, "exchange": exchange}
        path = _write_config_as_toml(MLP | tables, {})
    else:
        keys = [f"exchange.{key}={value}" for key, value in exchange.items()]
        print_config(None, set_=["optimizer={kind='adamw'}", "train.dtype=float32", *keys])
        path = tmp_path / "copy.toml"
        path.write_text(capsys.readouterr().out)
    copied = load_config(path).run.exchange
    assert copied.open_keys == Topk(**named).open_keys
    assert bool(chosen_for(copied)) == (not named)
