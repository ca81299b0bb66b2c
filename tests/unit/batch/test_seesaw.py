"""Seesaw doubles the batch size where the schedule halves, and refuses schedules that never do."""

from __future__ import annotations

import math

import pytest

from hpctrain.batch import Seesaw
from hpctrain.builders.batch import build_policy
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError
from tests.contract.policies import CHECKS
from tests.support.batch_inputs import make_inputs

TREE = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp"},
    "batch": {"kind": "seesaw", "batch_global": 16, "batch_max": 64},
    "train": {"epochs": 2},
}
COSINE = {"base": 0.01, "schedule": "cosine"}
STEP = {"base": 0.01, "schedule": "step", "milestones": [1.0]}


@pytest.mark.parametrize(
    ("decay", "batch"),
    [(1.5, 16), (1.0, 16), (0.51, 16), (0.5, 32), (0.26, 32), (0.25, 64), (0.1, 100), (0.0, 100)],
)
def test_each_halving_of_the_learning_rate_doubles_the_batch_up_to_batch_max(decay, batch):
    decision = build_policy(Seesaw(batch_global=16, batch_max=100)).decide(
        make_inputs(9, lr_decay=decay)
    )
    assert (decision.batch_global, decision.gain) == (batch, math.sqrt(batch / 16))
    assert bool(decision.reason) == (batch > 16)


@pytest.mark.parametrize("check", CHECKS)
def test_seesaw_passes_the_policy_contract(check):
    check(Seesaw(batch_global=16, batch_max=64))


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"lr": {"base": 0.01}}, 'never does.*set lr.schedule = "cosine"'),
        ({"lr": COSINE | {"final_fraction": 0.5}}, "set lr.final_fraction below 0.5"),
        ({"lr": STEP | {"gamma": 0.6}}, "set lr.gamma to 0.5 or less"),
        ({"lr": COSINE | {"kind": "sqrt", "reference_batch": 16}}, 'both scale.*lr.kind = "none"'),
        ({"lr": COSINE, "train": {"steps": 9}}, "give train.samples or epochs"),
        ({"lr": {"base": 0.01}, "train": {"budget": "2 node-hours"}}, "follows the clock"),
    ],
)
def test_incompatible_settings_are_refused(tables, message):
    with pytest.raises(ConfigError, match=message):
        load_config_from_dict(TREE | tables)


def test_a_schedule_that_halves_the_learning_rate_once_is_accepted():
    load_config_from_dict(TREE | {"lr": STEP | {"gamma": 0.5}})
