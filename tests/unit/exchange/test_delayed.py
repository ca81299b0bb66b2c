"""The delayed exchange: when each sum is applied, and which states and loops it refuses."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from contract.rig import ExchangeCase, ExchangeRig, assert_close, gradient, summed_gradient
from torch import nn

from hpctrain.custom_loop.attach import attach
from hpctrain.errors import ConfigError, UsageError
from hpctrain.exchange import Delayed
from hpctrain.params.flat import FlatModel
from hpctrain.research.exchange.delayed_allreduce import DelayedAllreduceExchange
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu


def row(delay: int) -> ExchangeCase:
    return ExchangeCase("delayed", Delayed(delay=delay))


@pytest.mark.parametrize("size", [1, 2, 4])
@pytest.mark.parametrize("delay", [1, 3])
def test_a_sum_is_applied_delay_steps_later(size, delay):
    def rank_program(comm):
        rig = ExchangeRig(comm, row(delay))
        for step in range(6):
            assert rig.step([gradient(comm.rank, step, rig.n)])
            assert rig.arrived == (step >= delay)
            if rig.arrived:
                assert_close(rig.flat.grads_P.numpy(), summed_gradient(comm, step - delay, rig.n))

    run_threads(size, rank_program)


def test_gpu_gradients_are_reduced_in_pinned_memory(monkeypatch):
    def rank_program(comm):
        exchange = DelayedAllreduceExchange(FlatModel(nn.Linear(3, 2).to("cuda")), comm, 2)
        for _ in range(6):
            assert exchange.finish()
            exchange.apply(keep=True)
        exchange.close()

    with one_gpu(monkeypatch) as gpu:
        run_threads(2, rank_program)
    assert gpu.pinned == 2 * 3  # two sums in flight, and one that is being replaced


@pytest.mark.parametrize("value", [np.nan, np.inf, 3e38])
def test_a_non_finite_gradient_is_never_sent(value):
    def rank_program(comm):
        rig = ExchangeRig(comm, row(2))
        finite = []
        for step in range(6):
            grad_P = gradient(comm.rank, step, rig.n)
            if step == 1 and (comm.rank == 1 or value == 3e38):
                grad_P[7] = value
            with np.errstate(over="ignore"):
                finite.append(rig.step([grad_P]))
        return finite

    assert run_threads(3, rank_program) == [[True, False, True, True, True, True]] * 3


def test_an_attached_loop_waits_for_the_first_sum():
    def rank_program(comm):
        model = nn.Linear(3, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        moved = []
        with attach(model, optimizer, Delayed(delay=2), comm) as sync:
            for step in range(4):
                before_P = sync.model.flat.params_P.clone()
                model(torch.full((1, 3), 1.0 + comm.rank + step)).sum().backward()
                sync.step()
                moved.append(not before_P.equal(sync.model.flat.params_P))
            return moved, sync.model.flat.params_P.tolist()

    first, second = run_threads(2, rank_program)
    assert first == second
    assert first[0] == [False, False, True, True]


def test_the_sums_in_flight_outlast_the_unfreezing_of_a_layer():
    def rank_program(comm):
        weights = nn.ParameterList(torch.zeros(1) for _ in range(3))
        weights[2].requires_grad_(False)
        optimizer = torch.optim.SGD(weights.parameters(), lr=1)
        with attach(weights, optimizer, Delayed(delay=2), comm):
            for step in range(7):  # each step's gradient is one digit of a weight
                weights[2].requires_grad_(step >= 3)
                used = [weights[0], weights[2]] if step == 2 else weights
                optimizer.zero_grad()
                sum(-(10**step) * weight.sum() for weight in used).backward()
                optimizer.step()
        return [weight.item() for weight in weights]

    assert run_threads(2, rank_program) == [[11111, 11011, 11000]] * 2


def test_a_grad_scaler_is_refused():
    def rank_program(comm):
        model = nn.Linear(3, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with pytest.raises(UsageError, match="an earlier pass.* Use torch.autocast with bfloat16"):
            attach(model, optimizer, Delayed(), comm, scaler=torch.amp.GradScaler("cpu"))

    run_threads(1, rank_program)


def test_a_state_saved_with_another_delay_is_refused():
    def rank_program(comm):
        with pytest.raises(ConfigError, match="exchange.delay = 2; this run has 1"):
            ExchangeRig(comm, row(1)).exchange.load_state(
                ExchangeRig(comm, row(2)).exchange.state()
            )

    run_threads(1, rank_program)
