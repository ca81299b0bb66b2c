"""Gradients of attached models with a graph: `loss.backward(create_graph=True)`."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from hpctrain import attach, share
from hpctrain.errors import UsageError
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.filterwarnings("ignore:Using backward.* with create_graph")


def products(model: nn.Module, direction: float = 1.0) -> Tensor:
    """The Hessian times a vector of equal numbers."""
    parameters = list(model.parameters())
    along = [torch.full_like(p, direction) for p in parameters]
    result = torch.autograd.grad([p.grad for p in parameters], parameters, along)
    return torch.cat([part.flatten() for part in result])


@pytest.mark.slow
@given(st.integers(1, 3), st.integers(1, 6), st.integers(1, 6), st.sampled_from(["mean", "sum"]))
@settings(max_examples=15, deadline=None)
def test_hessian_vector_products_match_a_single_process(size, first, last, loss):
    """The two batches differ in size, and may have fewer samples than there are ranks."""
    inputs = torch.randn(first + last, 3, generator=torch.Generator().manual_seed(0)).double()

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 3)).double()
        batches = [[*range(first)], [*range(first, first + last)]]
        loader = share(DataLoader(TensorDataset(inputs), batch_sampler=batches), comm=comm)
        with attach(model, comm=comm, loss=loss) as sync:
            for number, (x,) in enumerate(loader):
                with sync.accumulate() if number == 0 else nullcontext():
                    errors = functional.mse_loss(model(x), x.cos(), reduction=loss)
                    errors.backward(create_graph=True)
            return products(model)

    (alone,) = run_threads(1, rank_program)
    for result in run_threads(size, rank_program):
        torch.testing.assert_close(result, alone, rtol=1e-11, atol=1e-11)


def of_one_rank(sync, model, loss):
    loss().backward(create_graph=True)
    if sync.rank == 0:
        products(model)
    sync.mean(1.0)


def in_different_directions(sync, model, loss):
    loss().backward(create_graph=True)
    products(model, 1.0 + sync.rank)


def of_two_passes(sync, model, loss):
    for _ in range(2):
        loss().backward(create_graph=True)
    products(model)


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (of_one_rank, r"rank 0 in a derivative of the gradients, rank 1 in .*all must diff"),
        (in_different_directions, r"v = sync.broadcast\(v\)"),
        (of_two_passes, r"with sync.accumulate\(\)"),
    ],
)
def test_invalid_second_derivatives_are_rejected(use, message):
    def rank_program(comm):
        model = nn.Linear(3, 1)
        with pytest.raises(UsageError, match=message):
            use(attach(model, comm=comm), model, lambda: model(torch.ones(2, 3)).square().mean())

    run_threads(2, rank_program)
