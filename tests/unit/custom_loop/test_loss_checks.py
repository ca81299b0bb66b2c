"""Losses of which N ranks have another gradient than one process are known by their graph."""

from threading import get_ident

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from hpctrain.custom_loop.grad_sync.loss_checks import remark_on_loss

N = 6


def remark(loss_of):
    """What is said when the backward pass of a loss reaches its parameters."""
    torch.manual_seed(0)
    model, found = nn.Linear(4, N), []
    model.weight.register_hook(lambda _: found.append(remark_on_loss(get_ident(), 2)))
    loss_of(model, torch.randn(N, 4)).backward()
    return found[0]


def contrastive(model, x):
    one, two = F.normalize(model(x)), F.normalize(model(x + 0.1))
    scores, own = one @ two.T / 0.1, torch.arange(N)
    return (F.cross_entropy(scores, own) + F.cross_entropy(scores.T, own)) / 2


SUMS = {
    "reduction": lambda m, x: F.mse_loss(m(x), x.new_zeros(N, N), reduction="sum"),
    "by hand": lambda m, x: F.cross_entropy(m(x), torch.arange(N), reduction="none").sum(),
}
AS_THEY_ARE = {
    "mean": lambda m, x: m(x).square().mean(),
    "as many classes as samples": lambda m, x: F.cross_entropy(m(x), torch.arange(N)),
    "sum of terms": lambda m, x: torch.stack([m(x).mean(), m(x).square().mean()]).sum(),
    "by a parameter": lambda m, x: F.cross_entropy(m(x)[:, :4] @ m.weight.T, torch.arange(N)),
    "by a table": lambda m, x: F.cross_entropy(m(x) @ torch.ones(N, N), torch.arange(N)),
}


@pytest.mark.parametrize("loss_of", SUMS.values(), ids=SUMS)
def test_a_sum_over_the_batch_is_named(loss_of):
    assert "1/2 of what one process has" in remark(loss_of)


def test_samples_that_are_compared_need_those_of_all_ranks():
    assert "sync.gather(x)" in remark(contrastive)


@pytest.mark.parametrize("loss_of", AS_THEY_ARE.values(), ids=AS_THEY_ARE)
def test_of_other_losses_nothing_is_said(loss_of):
    assert remark(loss_of) is None
