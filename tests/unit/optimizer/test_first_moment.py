"""Finding Adam's first moments, which top-k changes during a step."""

from __future__ import annotations

import torch
from torch import nn

from hpctrain.optimizer import CustomOptimizer
from hpctrain.params.flat import FlatModel


class ForwardingAdam:
    def __init__(self, params, lr):
        self.inner = torch.optim.Adam(params, lr=lr)

    def __getattr__(self, name):
        return getattr(self.inner, name)


def test_a_wrapper_that_forwards_its_step_has_no_first_moments():
    config = CustomOptimizer(kind=f"{__name__}:ForwardingAdam")
    optimizer = config.build(FlatModel(nn.Linear(3, 2)))
    assert optimizer.first_moments() == {}
