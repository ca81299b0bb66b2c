"""Unusual updates in a custom training loop: assigned gradients, several optimizers."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hpctrain import attach, share
from hpctrain.custom_loop.fsdp.attach_reducer import FsdpGradientReducer
from hpctrain.errors import UsageError
from hpctrain.exchange import Delayed, Dense, PowerSgd, Quantize, Topk
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow


def test_manually_assigned_gradients_are_weighted_by_sample_count():
    def rank_program(comm):
        model = nn.Linear(1, 1, bias=False).double()
        data = TensorDataset(torch.tensor([[1.0], [2.0], [6.0]]).double())
        with attach(model, comm=comm) as sync:
            (x,) = next(iter(share(DataLoader(data, 3), comm=comm)))
            (model.weight.grad,) = torch.autograd.grad(model(x).mean(), [model.weight])
            sync.average_gradients()
            return model.weight.grad.item()

    assert run_threads(2, rank_program) == [pytest.approx(3.0)] * 2


def test_uncleared_gradients_do_not_affect_the_next_update():
    """Only the head is trained, and the body is not frozen."""

    def rank_program(comm):
        model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False)).double()
        optimizer, results = torch.optim.SGD(model[1].parameters(), lr=0.0), []
        nn.init.ones_(model[0].weight)
        with attach(model, optimizer, comm=comm) as sync:
            for _ in range(3):
                optimizer.zero_grad()
                sync.backward(model(torch.ones(2, 1).double()).mean(), samples=2)
                results.append(model[1].weight.grad.item())
                optimizer.step()
        return results

    assert run_threads(2, rank_program) == [[pytest.approx(1.0)] * 3] * 2


def test_two_optimizers_of_one_model_match_a_single_process():
    """One optimizer takes only the matrices, like Muon."""
    inputs = torch.randn(8, 3, generator=torch.Generator().manual_seed(1)).double()

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Linear(3, 1).double()
        matrices = torch.optim.SGD([model.weight], lr=0.1, momentum=0.9)
        rest = torch.optim.SGD([model.bias], lr=0.05)
        with attach(model, matrices, comm=comm):
            loader = share(DataLoader(TensorDataset(inputs), 8), comm=comm)
            for _ in range(3):
                for (x,) in loader:
                    model.zero_grad()
                    (model(x) - 1).square().mean().backward()
                    matrices.step()
                    rest.step()
        return torch.cat([p.detach().flatten() for p in model.parameters()])

    (alone,) = run_threads(1, rank_program)
    for results in run_threads(3, rank_program):
        torch.testing.assert_close(results, alone, rtol=1e-12, atol=1e-14)


def test_an_optimizer_that_steps_inside_the_backward_pass_is_refused():
    def rank_program(comm):
        model = nn.Linear(3, 1)
        optimizers = {p: torch.optim.SGD([p], lr=0.1) for p in model.parameters()}
        for parameter in optimizers:
            parameter.register_post_accumulate_grad_hook(lambda p: optimizers[p].step())
        with attach(model, comm=comm):
            model(torch.ones(2, 3)).mean().backward()

    with pytest.raises(RankError, match="inside backward") as caught:
        run_threads(2, rank_program)
    assert isinstance(caught.value.__cause__, UsageError)


@pytest.mark.parametrize(
    ("exchange", "moves"),
    [
        (Dense(), [3]),
        (Delayed(delay=2), [5]),
        (Topk(gives="gradient", density=0.5, dense_below=0, hierarchy=False), [3]),
        (Quantize(), [3]),
        (PowerSgd(), [3]),
    ],
    ids=lambda value: getattr(value, "kind", ""),
)
def test_a_layer_without_a_gradient_is_not_updated(exchange, moves):
    """The loss uses the layer only in the fourth step, and only on one rank."""

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.ModuleDict({"body": nn.Linear(8, 8), "spare": nn.Linear(8, 8, bias=False)})
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
        results = []
        with attach(model, optimizer, exchange, comm):
            for step in range(8):
                before = model["spare"].weight.detach().clone()
                optimizer.zero_grad()
                out = model["body"](torch.ones(2, 8))
                if step == 3 and comm.rank == 1:
                    out = out + model["spare"](torch.arange(16.0).view(2, 8))
                out.square().mean().backward()
                optimizer.step()
                if not torch.equal(before, model["spare"].weight):
                    results.append(step)
        return results

    assert run_threads(2, rank_program, node_of=[0, 1]) == [moves, moves]


@pytest.mark.parametrize(
    "exchange", [Dense(), Delayed(), Quantize(), PowerSgd()], ids=lambda exchange: exchange.kind
)
def test_the_default_device_does_not_affect_internal_tensors(exchange):
    """ "meta" stands in for torch.set_default_device("cuda"): using its values would fail."""

    def rank_program(comm):
        model = nn.ModuleList([nn.Linear(8, 8), nn.BatchNorm1d(8)])
        model.append(nn.ParameterList([torch.ones(2, dtype=torch.cfloat)]))
        model[1].register_buffer("seen", torch.tensor([comm.rank, 3]))
        x = torch.randn(4, 8)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with torch.device("meta"), attach(model, optimizer, exchange, comm) as sync:
            for _ in range(2):
                (model[1](model[0](x)).square().mean() + model[2][0].abs().sum()).backward()
                sync.step()
            assert sync.mean(comm.rank) == 0.5
            assert sync.broadcast([comm.rank]) == [0]
        assert model[1].seen.tolist() == [0, 3]

    run_threads(2, rank_program, node_of=[0, 1])


def test_dependent_model_outputs_are_weighted_once():
    """The model returns its loss and its logits. Only the hooks for fully_shard are tested."""
    sharded = FsdpGradientReducer.__new__(FsdpGradientReducer)
    sharded.is_accumulating, sharded._needs_early_divisor = True, False
    sharded._update_hooks = SimpleNamespace(gradients=SimpleNamespace(on_gradient=lambda: None))
    sharded._coordinator = SimpleNamespace(
        in_backward=True, accumulating=False, grad_scale=0.5, on_gradient=lambda gradient: 0.5
    )

    class Model(nn.Linear):
        def forward(self, x):
            logits = super().forward(x)
            return {"loss": logits.sum(), "logits": logits}

    model = Model(1, 1)
    model.register_forward_hook(sharded._register_output_grad_hooks)
    for expected, loss in ((0.5, lambda o: o["loss"]), (1.0, lambda o: o["loss"] + o["logits"])):
        model.zero_grad()
        loss(model(torch.ones(1, 1))).backward()
        assert model.weight.grad.item() == expected
