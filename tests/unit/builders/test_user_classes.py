"""The builders call a user's own `build`, and otherwise choose by the built-in parent class."""

from __future__ import annotations

import pytest

from hpctrain.batch import AdaptiveTable, Diversity, Fixed
from hpctrain.batch.diversity_policy import DiversityPolicy
from hpctrain.builders.batch import build_policy
from hpctrain.builders.data import load_datasets
from hpctrain.builders.exchange import build_exchange
from hpctrain.builders.models import build_module
from hpctrain.builders.optimizer import build_optimizer
from hpctrain.builders.regularize import build_regularizer
from hpctrain.builders.sync import build_rule
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.config import Digits
from hpctrain.errors import ConfigError
from hpctrain.exchange import Dense, ExchangeTable, NoExchange, Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.models import Mlp
from hpctrain.optimizer import Sgd
from hpctrain.regularize import RegularizerTable, Sam
from hpctrain.sync import Average, RuleTable


class LargeDiversity(Diversity):
    kind: str = ""
    batch_max: int = 4096


@pytest.mark.parametrize(
    ("builder", "parent", "arguments"),
    [
        (build_exchange, ExchangeTable, ("context",)),
        (build_exchange, Topk, ("context",)),
        (build_rule, RuleTable, ("context",)),
        (build_rule, Average, ("context",)),
        (build_policy, Fixed, ()),
        (build_regularizer, Sam, ("flat", 7)),
        (build_optimizer, Sgd, ("flat", "shard")),
        (build_module, Mlp, ("spec",)),
    ],
)
def test_a_subclass_builds_its_own_object(builder, parent, arguments):
    class Own(parent):
        def build(self, *given):
            return given

    assert builder(Own(), *arguments) == arguments


def test_a_subclass_loads_its_own_data():
    class Own(Digits):
        def load(self, node, seed):
            return node, seed

    assert load_datasets(Own(), "node", 7) == ("node", 7)


def test_a_subclass_without_build_gets_the_object_of_its_parent():
    tree = {
        "data": {"kind": "digits"},
        "model": {"kind": "mlp"},
        "train": {
            "steps": 1,
        },
        "lr": {"base": 0.1},
    }
    run = load_config_from_dict(tree | {"batch": {"kind": f"{__name__}:LargeDiversity"}}).run
    assert isinstance(build_policy(run.batch), DiversityPolicy)


@pytest.mark.parametrize(
    ("builder", "base", "keys", "arguments"),
    [
        (build_exchange, ExchangeTable, {}, (ExchangeContext(None, None, print),)),
        (build_rule, RuleTable, {}, (None,)),
        (build_policy, AdaptiveTable, {"batch_max": 256}, ()),
        (build_regularizer, RegularizerTable, {}, (None, 0)),
    ],
)
def test_a_class_without_any_implementation_is_refused(builder, base, keys, arguments):
    class Bare(base):
        pass

    with pytest.raises(ConfigError, match="Bare lacks the method build"):
        builder(Bare(**keys), *arguments)


@pytest.mark.parametrize("parent", [Dense, NoExchange])
def test_an_exchange_with_its_own_build_is_called_even_on_a_single_rank(parent):
    class Own(parent):
        def build(self, context):
            pass

    assert parent().is_noop_alone
    assert not Own().is_noop_alone
