"""Losses whose data-parallel gradient differs from a single process's are detected."""

from threading import get_ident

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from hpctrain.custom_loop.checks.loss_reduction_checks import detect_unsplittable_loss

N = 6


def warning_for(loss_of):
    """Return the warning that is produced when the loss's backward pass reaches a parameter."""
    torch.manual_seed(0)
    model, warnings = nn.Linear(4, N), []
    model.weight.register_hook(lambda _: warnings.append(detect_unsplittable_loss(get_ident(), 2)))
    loss_of(model, torch.randn(N, 4)).backward()
    return warnings[0]


def contrastive(model, x):
    first, second = F.normalize(model(x)), F.normalize(model(x + 0.1))
    scores, labels = first @ second.T / 0.1, torch.arange(N)
    return (F.cross_entropy(scores, labels) + F.cross_entropy(scores.T, labels)) / 2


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
def test_a_sum_over_the_batch_causes_a_warning(loss_of):
    assert "1/2 of what one process has" in warning_for(loss_of)


@pytest.mark.skipif(torch.__version__ < "2.5", reason="autograd nodes show their shapes since 2.5")
def test_a_contrastive_loss_causes_a_warning():
    assert "sync.gather(x)" in warning_for(contrastive)


@pytest.mark.parametrize("loss_of", AS_THEY_ARE.values(), ids=AS_THEY_ARE)
def test_other_losses_cause_no_warning(loss_of):
    assert warning_for(loss_of) is None
