"""`attach` with bfloat16 parameters, among which some are float32."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from hpctrain import attach
from hpctrain.custom_loop.model import loop_exchange
from hpctrain.errors import ConfigError, NonFinite
from hpctrain.exchange import Delayed, Dense, PowerSgd, Quantize, Topk
from hpctrain.params.flat import FlatModel
from hpctrain.transport.threads import run_threads


class Mixed(nn.Module):
    def __init__(self, seed=0):
        super().__init__()
        self.body = nn.Conv2d(2, 16, 2).to(torch.bfloat16, memory_format=torch.channels_last)
        self.head = nn.Linear(16, 3)
        generator = torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            parameter.data.copy_(0.3 * torch.randn(parameter.shape, generator=generator))

    def forward(self, seed):
        images = torch.randn(8, 2, 2, 2, generator=torch.Generator().manual_seed(seed))
        hidden = self.body(images.to(self.body.weight.dtype)).flatten(1).tanh()
        return self.head(hidden.float()).square().mean()


def flatten(tensors):
    return torch.cat([tensor.detach().float().flatten() for tensor in tensors])


def test_the_mean_is_computed_in_float32_and_rounded_once():
    def rank_program(comm):
        model = Mixed(comm.rank)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with attach(
            model, optimizer, Dense(wire_dtype="float32", bucket_mib=1e-4), comm=comm
        ) as sync:
            with sync.accumulate():
                model(comm.rank + 4).backward()
            model(comm.rank).backward()
            return [p.grad.clone() for p in model.parameters()]

    models = [Mixed() for _ in range(4)]
    for seed in reversed(range(8)):
        models[seed % 4](seed).backward()
    copies = zip(*(model.parameters() for model in models), strict=True)
    expected = [(sum(p.grad.float() for p in same) / 4).to(same[0].dtype) for same in copies]
    for gradients in run_threads(4, rank_program, only_waits=True):
        torch.testing.assert_close(gradients, expected, rtol=1e-5, atol=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [
        Dense(wire_dtype="int4"),
        Topk(density=0.5, dense_below=20, hierarchy=False),
        PowerSgd(start_step=2),
        Quantize(chunk=32),
        Delayed(),
    ],
    ids=lambda exchange: exchange.kind,
)
def test_a_bfloat16_model_trains_nearly_like_a_float32_one(exchange):
    def train(initial):
        def rank_program(comm):
            model = copy.deepcopy(initial)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
            with attach(model, optimizer, exchange, comm=comm):
                for step in range(6):
                    optimizer.zero_grad(set_to_none=step % 2 == 0)
                    model(2 * step + comm.rank).backward()
                    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                    optimizer.step()
            return flatten(model.body.parameters()) - flatten(initial.body.parameters())

        first, second = run_threads(2, rank_program, only_waits=True)
        assert torch.equal(first, second)
        return first

    expected = train(Mixed().float())
    assert (train(Mixed()) - expected).norm() < 0.2 * expected.norm()


@pytest.mark.parametrize(
    ("exchange", "trains_body", "itemsize", "n_warnings"),
    [
        (None, True, 2, 0),
        (Dense(), True, 2, 0),
        (Dense(), False, 4, 0),
        (Dense(wire_dtype="float32"), True, 4, 0),
        (Dense(dense_backend="horovod"), True, 4, 1),
        (Dense(dense_backend="horovod", wire_dtype="float32"), True, 4, 0),
    ],
)
def test_bfloat16_gradients_are_sent_as_bfloat16_by_default(
    capfd, exchange, trains_body, itemsize, n_warnings
):
    def rank_program(comm):
        body = nn.Linear(100, 100).bfloat16().requires_grad_(trains_body)
        model = nn.ModuleList([body, nn.Linear(100, 50)])
        trained = [p for p in model.parameters() if p.requires_grad]
        optimizer = torch.optim.SGD(trained, lr=0.1)
        with attach(model, optimizer, exchange, comm=comm):
            before = comm.ledger.bytes_sent_intra
            sum(p.sum() for p in trained).backward()
            optimizer.step()
            return (comm.ledger.bytes_sent_intra - before) / sum(p.numel() for p in trained)

    assert run_threads(2, rank_program, only_waits=True) == pytest.approx([itemsize] * 2, abs=0.2)
    assert capfd.readouterr().err.count("twice what DDP sends") == n_warnings


@pytest.mark.slow
def test_a_resumed_run_keeps_its_wire_dtype(tmp_path, monkeypatch):
    def train(name, steps, **keys):
        def rank_program(comm):
            model = Mixed()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
            with attach(model, optimizer, Dense(**keys), comm=comm) as sync:
                sync.track(out=tmp_path / name)
                for step in sync.steps(steps):
                    optimizer.zero_grad()
                    model(2 * step + comm.rank).backward()
                    optimizer.step()
            return flatten(model.parameters()).tolist()

        return run_threads(2, rank_program, only_waits=True)[0]

    with monkeypatch.context() as release_0_7:
        release_0_7.setattr(loop_exchange, "_is_mostly_bfloat16", lambda parameters: False)
        train("old", 1)
    train("old", 2)
    train("new", 2)
    old = train("old", 3)
    new = train("new", 3)
    assert old == train("float32", 3, wire_dtype="float32")
    assert new == train("bfloat16", 3, wire_dtype="bfloat16")
    assert old != new


def test_the_check_for_nan_reads_the_gradients_that_the_optimizer_gets():
    def rank_program(comm):
        model = Mixed()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with attach(model, optimizer, comm=comm):
            (model.body.bias.sum() * torch.nan).backward()
            model.body.bias.grad.nan_to_num_()
            optimizer.step()
            model(0).backward()
            model.body.bias.grad[0] = torch.nan
            with pytest.raises(NonFinite):
                optimizer.step()

    run_threads(2, rank_program, only_waits=True)


def test_changing_the_memory_format_preserves_parameters_and_gradients():
    model = Mixed()
    flat = FlatModel(model, allows_bfloat16=True)
    model(0).backward()
    before = flatten(t for p in model.parameters() for t in (p, p.grad))
    flat.take_layout({})
    assert model.body.weight.is_contiguous()
    assert torch.equal(flatten(t for p in model.parameters() for t in (p, p.grad)), before)


def test_float16_parameters_and_a_flat_view_of_bfloat16_ones_are_refused():
    with pytest.raises(ConfigError, match=r"bfloat16, float32 or float64.*dtype=torch.float32"):
        FlatModel(Mixed().half(), allows_bfloat16=True)
    with pytest.raises(ConfigError, match=r"has bfloat16 parameters.*model.float\(\)"):
        _ = FlatModel(Mixed(), allows_bfloat16=True).params_P
