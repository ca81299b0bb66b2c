"""GPU error feedback, run on CPU tensors, matches the NumPy version, also in full exchanges."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from hpctrain.compress.topk.error_feedback_gpu import GpuErrorFeedback
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.exchange import Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk.gradient_route import GradientRoute
from hpctrain.exchange.topk.update_writer import GpuUpdateWriter
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport.threads import run_threads

N, K = 2_000, 20
# The factors are powers of two, since only the GPU rounds a product and a sum together.
RULES = [
    PreTopkUpdateRule(),
    PreTopkUpdateRule(momentum=0.25, nesterov=True, weight_decay=2**-7),
    PreTopkUpdateRule(momentum=0.25, feedback=False),
    PreTopkUpdateRule(momentum=0.25, masking=True),
]


@pytest.mark.parametrize("rule", RULES)
def test_residual_and_momentum_on_a_gpu_match_the_cpu(rule):
    rng = np.random.default_rng(1)
    params_N = rng.standard_normal(N).astype(np.float32)
    grad_N = np.zeros(N, np.float32)
    tensor_N = torch.zeros(N)
    host = ErrorFeedback(rule, grad_N, [], params_N)
    device = GpuErrorFeedback(
        rule, tensor_N, torch.from_numpy(params_N), np.zeros(N, np.float32), has_residual=True
    )
    selector = TopkSelector(N)
    for step in range(12):
        fresh_N = rng.standard_normal(N).astype(np.float32)
        grad_N[:] = fresh_N
        tensor_N.copy_(torch.from_numpy(fresh_N))
        for feedback in (host, device):
            feedback.begin_step(0.5 ** (2 + step % 3), 0.7)
            picked = feedback.select_topk(selector, K)
            assert picked.finite
            feedback.subtract_sent_values(picked.indices_K, picked.values_K * np.float32(0.99))
            if step != 5:
                feedback.commit_step(sent_all=step == 8)
        for on_device, theirs in zip(
            host.residual_and_momentum(), device.residual_and_momentum(), strict=True
        ):
            torch.testing.assert_close(on_device, theirs, rtol=1e-6, atol=1e-7)
        assert device.residual_norm_sq == pytest.approx(host.residual_norm_sq, rel=1e-4)


def test_values_that_are_not_finite_are_seen():
    tensor_N = torch.zeros(N)
    tensor_N[3] = torch.nan
    feedback = GpuErrorFeedback(
        PreTopkUpdateRule(), tensor_N, torch.zeros(N), np.zeros(N, np.float32), has_residual=True
    )
    feedback.begin_step(1.0)
    assert not feedback.select_topk(TopkSelector(N), K).finite
    assert not feedback.compute_accumulator()


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["gather", "exclusive", "owner"])
@pytest.mark.parametrize(
    ("gives", "optimiser"),
    [
        ("update", Sgd(momentum=0.25)),
        ("update", AdamW(betas=[0.25, 0.999], eps=1e-2)),
        ("gradient", Sgd()),
    ],
)
def test_the_gpu_code_path_of_the_exchange_matches_the_cpu_path(
    algorithm, gives, optimiser, monkeypatch
):
    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(64, 50), nn.Tanh(), nn.Linear(50, 40), nn.Linear(40, 3))
        config = Topk(
            density=0.05, algorithm=algorithm, gives=gives, dense_below=200, hierarchy=False
        )
        flat = FlatModel(model, config.comes_last)
        exchange = build_exchange(config, ExchangeContext(flat, comm, lambda *_: None, optimiser))
        for step in range(4):
            flat.zero_grad()
            exchange.shift_parameters()
            exchange.arm(0.0625)
            generator = torch.Generator().manual_seed(10 * step + comm.rank)
            flat.module(torch.randn(4, 64, generator=generator)).square().sum().backward()
            exchange.restore_shifted_parameters()
            assert exchange.finish()
            exchange.apply(keep=True)
        results = flat.params_P.clone(), flat.grads_P.clone()
        residual = exchange.state().tensors["residual"].tensor.clone()
        exchange.close()
        return *results, residual

    expected = run_threads(3, rank_program)
    monkeypatch.setattr(ExchangeContext, "on_host", False)
    for host, device in zip(expected, run_threads(3, rank_program), strict=True):
        which = range(3) if gives == "gradient" else (0, 2)
        for position in which:
            torch.testing.assert_close(host[position], device[position], rtol=1e-5, atol=1e-6)


def test_on_a_gpu_each_rank_sends_its_own_selection_without_numba(monkeypatch):
    monkeypatch.setattr(ExchangeContext, "on_host", False)

    def rank_program(comm):
        flat = FlatModel(nn.Linear(600, 500))
        exchange = build_exchange(Topk(), ExchangeContext(flat, comm, lambda *_: None, Sgd()))
        return exchange.algorithm, exchange._shards.selector.kernel

    algorithm, kernel = run_threads(2, rank_program)[0]
    assert algorithm.startswith("gather of 0.01 of the elements per rank")
    assert kernel == "numpy"


def test_updates_are_written_to_a_vector_without_a_host_view():
    vector_P = torch.zeros(10)
    layout = SimpleNamespace(start=8, stop=10)
    route = GradientRoute("vector", "weights", overwrites_residual=False)
    writer = GpuUpdateWriter(SimpleNamespace(params_P=vector_P), route, sums=None)
    writer.begin_step()
    writer.write_dense(layout, [SimpleNamespace(layout=layout, sum_N=np.ones(2, np.float32))])
    writer.end_step()
    assert vector_P.tolist() == [0] * 8 + [-1, -1]
