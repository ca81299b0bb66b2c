"""`hpctrain.attach(..., loss="sum")`: losses that are sums over the batch."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from hpctrain import attach, share
from hpctrain.errors import UsageError
from hpctrain.exchange import Topk
from hpctrain.transport.threads import run_threads


def trained(samples: int, batch: int, comm=None) -> np.ndarray:
    inputs = torch.randn(samples, 3, generator=torch.Generator().manual_seed(0)).double()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 3)).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    loader = DataLoader(TensorDataset(inputs), batch)
    if comm is not None:
        loader = share(loader, comm=comm)
        attach(model, optimizer, comm=comm, loss="sum")
    for _ in range(2):
        for (x,) in loader:
            optimizer.zero_grad()
            functional.mse_loss(model(x), x, reduction="sum").backward()
            nn.utils.clip_grad_norm_(model.parameters(), 5.0)
            optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()]).numpy().copy()


@pytest.mark.slow
@given(st.integers(1, 3), st.integers(1, 12), st.integers(1, 7))
@settings(max_examples=20, deadline=None)
def test_sums_over_the_batch_train_as_in_one_process(size, samples, batch):
    """This holds even if the last batch has fewer samples than there are ranks."""
    alone = trained(samples, batch)
    for result in run_threads(size, lambda comm: trained(samples, batch, comm)):
        np.testing.assert_allclose(result, alone, rtol=1e-12, atol=1e-12)


def vae(out, x):
    """The VAE loss of pytorch/examples."""
    apart = functional.binary_cross_entropy(out.sigmoid(), x, reduction="sum")
    return apart - 0.5 * torch.sum(1 + out - out.exp())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "warns"),
    [
        (vae, True),
        (lambda out, x: (out - x).square().sum(), True),
        (lambda out, x: functional.cross_entropy(out, x.argmax(1), reduction="sum"), True),
        (lambda out, x: functional.mse_loss(out, x), False),
        (lambda out, x: vae(out, x) / len(x), False),
        (lambda out, x: (out - x).square().sum(1).mean(), False),
        (lambda out, x: torch.stack([row.mean() for row in (out - x).square()]).sum(), False),
    ],
)
def test_an_undeclared_summed_loss_causes_a_warning(loss, warns, capfd):
    def rank_program(comm):
        model = nn.Linear(3, 3)
        with attach(model, comm=comm):
            for step in range(2):
                loss(model(torch.ones(2, 3)), torch.full((2, 3), 0.1 * step)).backward()

    run_threads(2, rank_program)
    count = capfd.readouterr().err.count(
        '1/2 of what one process has. hpctrain.attach(..., loss="sum")'
    )
    assert count == warns


@pytest.mark.parametrize(
    ("first", "then", "message"),
    [
        ("sum", lambda sync, comm: sync.backward(torch.ones(()), samples=2), "call loss.backward"),
        ("sum", lambda sync, comm: attach(nn.Linear(1, 1), comm=comm), "all means or all sums"),
        (
            "mean",
            lambda sync, comm: attach(nn.Linear(1, 1), comm=comm, loss="total"),
            ".mean. or .sum",
        ),
    ],
)
def test_mixing_mean_and_summed_losses_is_refused(first, then, message):
    def rank_program(comm):
        with pytest.raises(UsageError, match=message):
            then(attach(nn.Linear(1, 1), comm=comm, loss=first), comm)

    run_threads(1, rank_program)


def test_top_k_sums_the_gradients_too():
    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Linear(3, 3)
        exchange = Topk(gives="gradient", density=1.0)
        with attach(model, exchange=exchange, comm=comm, loss="sum"):
            inputs = torch.arange(18.0).view(6, 3)[comm.rank :: comm.size]
            (model(inputs) - 1).square().sum().backward()
            return model.weight.grad.clone()

    (alone,) = run_threads(1, rank_program)
    for result in run_threads(3, rank_program):
        torch.testing.assert_close(result, alone)
