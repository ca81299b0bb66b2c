"""`batch.metric`: what is refused with it, and what a resumed policy keeps."""

from __future__ import annotations

import pytest

from hpctrain.batch import Fixed, Goodput, Replay
from hpctrain.builders.batch import build_policy
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError

METRIC = {"metric": "optimizer"}
TREE = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp"},
    "optimiser": {"kind": "adamw"},
    "lr": {"base": 0.01},
    "batch": METRIC,
    "train": {"epochs": 1},
}
RMSPROP = {"kind": "torch.optim:RMSprop"}
RESET = {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "momentum": "reset"}]}
DIVEBATCH = METRIC | {"kind": "divebatch", "batch_max": 256}


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"optimiser": {"kind": "sgd"}}, 'optimizer.kind = "sgd": drop batch.metric, or set'),
        ({"optimiser": RMSPROP}, "RMSprop.*or one of torch.optim:Adam,"),
        (
            {"optimiser": {"kind": "adamw", "group": [RMSPROP | {"match": ["*"]}]}},
            'set optimizer.group.kind = "muon"',
        ),
        ({"optimiser": {"kind": "adamw", "sharded": True}}, "sharded = true.*drop one"),
        ({"exchange": {"kind": "topk", "gives": "update"}}, 'set exchange.gives = "gradient"'),
        (RESET, '"reset" clears in every round; drop one'),
        ({"batch": METRIC | {"measure": "off"}}, 'no effect with measure = "off"'),
        ({"batch": DIVEBATCH}, "whole epoch.*drop metric"),
        ({"batch": DIVEBATCH | {"estimator": "oracle"}}, "whole epoch.*drop metric"),
        ({"batch": {"metric": "optimiser"}}, 'did you mean "optimizer"'),
    ],
)
def test_the_optimizer_metric_is_refused_where_it_cannot_be_computed(tables, message):
    with pytest.raises(ConfigError, match=message):
        load_config_from_dict(TREE | tables)


def test_the_policy_repr_that_checkpoints_hash_is_unchanged_since_earlier_releases():
    shared = "batch_global=128, micro_batch=None, measure='auto', check_every=10"
    assert repr(Fixed()) == f"Fixed(kind='fixed', {shared})"
    assert repr(Replay(plan="a")) == f"Replay(kind='replay', {shared}, plan='a')"


@pytest.mark.parametrize("before", ["euclidean", "optimizer"])
@pytest.mark.parametrize("after", ["euclidean", "optimizer"])
def test_goodput_does_not_compare_noise_scales_of_two_metrics(before, after):
    first, again = (
        build_policy(Goodput(batch_max=512, metric=metric)) for metric in (before, after)
    )
    first.guard.rollback.record_batch_size_change(128, 256, 1000.0, 5000)
    again.load_state(first.state())
    assert again.guard.rollback.noise_scale_dropped(100.0) == (before == after)
    assert [size for size, _ in again.guard.rollback.growths] == [128]
