"""The residual of error feedback in a run that clips its gradients."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hpctrain import attach
from hpctrain.exchange import Dense, PowerSgd, Quantize, Topk
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.residual_clipping import ResidualClipping, _sampled_gradient_norm
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange
from hpctrain.transport.threads import run_threads

INT4 = Dense(wire_dtype="int4")
EXCHANGES = {
    "int4": INT4,
    "topk": Topk(gives="gradient", density=0.1, dense_below=30, hierarchy=False),
    "owner": Topk(
        gives="gradient", density=0.1, dense_below=30, hierarchy=False, algorithm="owner"
    ),
    "powersgd": PowerSgd(start_step=0),
    "quantise": Quantize(),
}


def by_norm(weight, limit):
    nn.utils.clip_grad_norm_([weight], limit)


def by_assignment(weight, limit):
    weight.grad = weight.grad * (limit / weight.grad.norm()).clamp(max=1.0)


def through_data(weight, limit):
    weight.grad.data.mul_((limit / weight.grad.norm()).clamp(max=1.0))


def loop(exchange, clip, sizes, limit=200.0, *, scale=None):
    """Return the norms of the averaged gradients, and rank 0's residual at the end."""

    def rank_program(comm):
        model = nn.Linear(64, 64, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=scale or 1.0, enabled=bool(scale))
        random, norms = torch.Generator().manual_seed(comm.rank), []
        with attach(model, optimizer, exchange, comm, scaler=scaler) as sync:
            for size in sizes:
                optimizer.zero_grad()
                gradient = size * torch.randn(64, 64, generator=random)
                scaler.scale((model.weight * gradient).sum()).backward()
                scaler.unscale_(optimizer)
                norms.append(float(model.weight.grad.norm()))
                clip(model.weight, limit)
                scaler.step(optimizer)
                scaler.update()
            residual = sync._reducer.error_feedback_state().tensors["residual"].tensor / (
                scale or 1.0
            )
        return norms, residual

    return run_threads(2, rank_program)[0]


def unclipped(weight, limit):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("name", EXCHANGES)
def test_the_residual_of_an_outlier_is_scaled_as_its_gradient_was(name):
    norms, reference = loop(EXCHANGES[name], unclipped, [1, 1e6])
    _, scaled = loop(EXCHANGES[name], by_norm, [1, 1e6])
    assert reference.norm() > 1e5
    torch.testing.assert_close(scaled, reference * 200.0 / norms[-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clip", "scale"),
    [(by_norm, None), (by_assignment, None), (through_data, None), (by_norm, 1024.0)],
)
def test_clipped_outliers_do_not_leak_into_later_gradients(clip, scale):
    sizes = [1, 1, 1e9, 1e9, 1, 1]
    exact, _ = loop(INT4, clip, [1] * 6)
    norms, _ = loop(INT4, clip, sizes, scale=scale)
    assert norms[4] < 2 * exact[4]  # with the rounding error of a gradient at the limit
    assert norms[5] == pytest.approx(exact[5], rel=0.05)


def test_mild_clipping_and_a_loss_scale_leave_the_residual_alone():
    _, reference = loop(INT4, unclipped, [1] * 4)
    assert torch.equal(loop(INT4, by_norm, [1] * 4, limit=30.0)[1], reference)
    assert torch.equal(loop(INT4, unclipped, [1] * 4, scale=1024.0)[1], reference)


def test_the_sampled_norm_of_a_long_sparse_gradient_recovers_the_clipping_factor():
    gradient = torch.zeros(1_000_000)
    gradient[-100_000::100] = 1e30  # whose square overflows float32
    assert float(
        _sampled_gradient_norm(gradient / 8) / _sampled_gradient_norm(gradient)
    ) == pytest.approx(1 / 8)


class WithResidual(Exchange):
    def __init__(self):
        self.residual = torch.ones(1)

    def state(self):
        pieces = FlatVectorLayout(0, 1, (StridedRange.contiguous(0, 1),))
        return State({"residual": Placed(self.residual, "pieces", "sum", pieces)})

    def load_state(self, state):
        assert list(state.tensors) == ["residual"]
        self.residual = state.tensors["residual"].tensor.clone()


def factor_of_residual(clipping, norm):
    clipping.exchange.residual.fill_(1.0)
    clipping.record_gradient_clipping(norm, 1.0)
    clipping.scale_residual_if_outlier()
    return float(clipping.exchange.residual)


def test_a_run_that_clips_every_step_keeps_its_error_feedback_also_after_a_resume():
    first, resumed = ResidualClipping(WithResidual()), ResidualClipping(WithResidual())
    factors = [factor_of_residual(first, norm) for norm in (8.0, 8.0, 8.0, 12.0, 8.0)]
    assert factors == [1 / 8, 1 / 4, 1.0, 1.0, 1.0]
    resumed.load_state(first.state())
    assert [factor_of_residual(resumed, norm) for norm in (8.0, 64.0)] == [1.0, 1 / 8]
