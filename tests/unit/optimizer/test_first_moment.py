"""Finding Adam's first moments, which top-k changes during a step."""

from __future__ import annotations

import torch
from torch import nn

from hpctrain.builders.optimizer import build_optimizer
from hpctrain.optimizer import AdamW, CustomOptimizer
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params.flat import FlatModel


class ForwardingAdam:
    def __init__(self, params, lr):
        self.inner = torch.optim.Adam(params, lr=lr)

    def __getattr__(self, name):
        return getattr(self.inner, name)


def test_a_wrapper_that_forwards_its_step_has_no_first_moments():
    config = CustomOptimizer(kind=f"{__name__}:ForwardingAdam")
    optimizer = build_optimizer(config, FlatModel(nn.Linear(3, 2)))
    assert optimizer.first_moments() == {}


def test_first_moments_follow_the_steps_without_a_second_search_of_the_shard(monkeypatch):
    flat = FlatModel(nn.Linear(3, 2))
    optimizer = build_optimizer(AdamW(), flat, ParameterShard([flat.slices[1]], None))
    assert list(optimizer.first_moments()) == [1]
    flat.grads_P.fill_(1.0)
    optimizer.step(0.1)
    monkeypatch.delattr(ParameterShard, "overlapping_slices")
    torch.testing.assert_close(optimizer.first_moments()[1].values, torch.full((2,), 0.1))
