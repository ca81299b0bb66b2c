"""`replay` with its list in the configuration: bad lists are explained, and budgets still end."""

from __future__ import annotations

import pytest

from hpctrain.batch import Decision, Replay
from hpctrain.batch.batch_size_controller import NextBatchSizeDecision
from hpctrain.clock import UNBOUNDED_SAMPLES, TrainingClock
from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_read import parse_toml
from hpctrain.config.toml_write import config_to_toml
from hpctrain.errors import ConfigError
from hpctrain.trainer.node_hour_budget import NodeHourBudget
from hpctrain.transport.threads import run_threads
from tests.contract.policies import CHECKS

PLAN = [[0, 16], [8000, 32]]
TREE = {"data": {"kind": "digits"}, "model": {"kind": "mlp"}, "lr": {"base": 0.01}}


def load(plan, train=None, **keys):
    batch = {"kind": "replay", "plan": plan, **keys}
    return load_config_from_dict(TREE | {"batch": batch, "train": train or {"epochs": 1}}).run


def test_a_list_gives_the_first_batch_size_and_is_saved_as_it_is():
    run = load(PLAN)
    assert (run.batch.batch_global, run.batch.replays) == (16, False)
    assert load_config_from_dict(parse_toml(config_to_toml(run), "saved")).run.batch == run.batch


@pytest.mark.parametrize("check", CHECKS)
def test_a_listed_plan_passes_the_policy_contract(check):
    check(Replay(plan=PLAN))


@pytest.mark.parametrize(
    ("plan", "message"),
    [
        ([], r"batch.plan = \[\]: must be a path, or a list of \[samples, batch size\]"),
        (16, "must be a path, or a list"),
        ([0, 16], "0 is not a pair of integers"),
        ([[0, 16, 1]], r"\[0, 16, 1\] is not a pair of integers"),
        ([[0, 16], [8e3, 32]], r"\[8000.0, 32\] is not a pair of integers"),
        ([[0, True]], "is not a pair of integers"),
        ([[0, 0]], "has a batch size below 1"),
        ([[100, 16]], "starts at sample 100, and must start at 0"),
        (
            [[0, 16], [9, 32], [9, 64]],
            r"\[9, 64\] comes after \[9, 32\]; the samples must increase",
        ),
    ],
)
def test_a_bad_list_is_explained_in_one_line(plan, message):
    with pytest.raises(ConfigError, match=message) as caught:
        load(plan)
    assert "\n" not in str(caught.value)


def test_another_first_batch_size_is_refused():
    with pytest.raises(ConfigError, match="set batch_global = 16"):
        load(PLAN, batch_global=32)


def test_a_budget_still_sets_the_run_length_with_a_listed_plan():
    """A recorded plan brings the end of the run along, and a list does not."""
    run = load(PLAN, {"budget": "1 node-hours"})
    (budget,) = run_threads(1, lambda comm: NodeHourBudget(run, comm, None))
    clock = TrainingClock.from_config(run.train, 1000, 16)
    for clock.seconds in range(0, 3500, 100):
        clock.samples += 16
        budget.update_lr_schedule(NextBatchSizeDecision(Decision(16)), clock)
    assert clock.total_samples < UNBOUNDED_SAMPLES
