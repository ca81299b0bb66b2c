"""A checkpoint's counters show whether its run began under other training rules."""

from __future__ import annotations

import pytest

from hpctrain.migrations.training_rules import allow_adam_rule, has_earlier_rules
from hpctrain.runs.checkpoint.manifest import STATE_VERSION
from hpctrain.state import State

SCRIPT = {"loop": {}, "random": {}, "random.marks": {}}
TOPK = {"gives": "gradient", "bucket_ranks": 2, "bucket_version": 3}
ADAM = TOPK | {"rule": "adam", "finds_tables": True}
DIVERSITY = {"policy.kind": "diversity"}
CASES = {
    "configured, 0.10.0": ({"order": {}}, True),
    "configured, 0.11.0": ({"order": {"takes_single_samples": False}}, False),
    "script, 0.7.0": ({"loop": {}}, True),
    # The others are scripts as 0.11.0 saves them, by the release with which they began.
    "plain DDP": (SCRIPT, False),
    "objects named like components": (SCRIPT | {"order": {}, "exchange": {}}, False),
    "buckets, 0.3.0": (SCRIPT | {"exchange.0": {}}, True),
    "buckets, 0.6.0": (SCRIPT | {"exchange.1": TOPK | {"bucket_version": 2}}, True),
    "top-k with SGD, 0.11.0": (SCRIPT | {"exchange.0": TOPK}, False),
    "tables, 0.9.0": (SCRIPT | {"exchange.0": ADAM | {"finds_rare_inputs": False}}, True),
    "tables, 0.11.0": (SCRIPT | {"exchange.0": ADAM | {"finds_rare_inputs": True}}, False),
    "rounds, 0.3.0": (SCRIPT | {"rounds.0": {"all_optimizers": False}}, True),
    "rounds, 0.11.0": (SCRIPT | {"rounds.0": {"all_optimizers": True}}, False),
    "growth, 0.9.0": (SCRIPT | {"measurement.0": DIVERSITY}, True),
    "growth, 0.11.0": (
        SCRIPT | {"measurement.0": DIVERSITY | {"policy.policy.limits_growth": True}},
        False,
    ),
}


def make_parts(counters):
    return {name: State(counters=dict(values)) for name, values in counters.items()}


@pytest.mark.parametrize(("counters", "expected"), CASES.values(), ids=CASES)
def test_earlier_rules_are_recognized_until_the_run_is_saved_again(counters, expected):
    assert has_earlier_rules(make_parts(counters), 5) == expected
    assert not has_earlier_rules(make_parts(counters), STATE_VERSION)


@pytest.mark.parametrize(
    ("others", "version", "rule"),
    [({"loop": {}}, 1, "adam"), (SCRIPT, 5, None), ({"loop": {}}, STATE_VERSION, None)],
)
def test_only_a_run_with_earlier_rules_gains_the_rule_for_adam(others, version, rule):
    parts = make_parts(others | {"exchange.0": TOPK})
    allow_adam_rule(parts, version)
    assert parts["exchange.0"].counters.get("rule") == rule
