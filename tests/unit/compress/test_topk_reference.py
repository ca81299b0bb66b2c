"""The reference kernels match those for CPUs, also in full exchanges that take a GPU's path."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from hpctrain.exchange import Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.topk_kernels import make_kernels, send_largest

N, K = 2_000, 20
RULES = [
    PreTopkUpdateRule(),
    PreTopkUpdateRule(momentum=0.25, nesterov=True, weight_decay=2**-7),
    PreTopkUpdateRule(momentum=0.25, feedback=False),
    PreTopkUpdateRule(momentum=0.25, masking=True),
]


@pytest.mark.parametrize("kernel", ["numpy", "numba"])
@pytest.mark.parametrize("rule", RULES)
def test_the_reference_leaves_the_residual_and_momentum_of_the_cpu(rule, kernel):
    random = torch.Generator().manual_seed(1)
    params_N = torch.randn(N, generator=random)
    grad_N = torch.zeros(N)
    host, reference = (ErrorFeedback(rule, grad_N, [], params_N) for _ in range(2))
    for step in range(12):
        grad_N.normal_(generator=random)
        for feedback, name in ((host, kernel), (reference, "torch")):
            feedback.begin_step(0.5 ** (2 + step % 3), 0.7)
            assert send_largest(make_kernels(name), feedback, K, "bfloat16").finite
            if step != 5:
                feedback.commit_step(sent_all=step == 8)
        expected = host.residual_and_momentum()
        torch.testing.assert_close(reference.residual_and_momentum(), expected, rtol=0, atol=0)
        assert reference.residual_norm_sq == host.residual_norm_sq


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
            density=0.05,
            algorithm=algorithm,
            gives=gives,
            dense_below=200,
            hierarchy=False,
            gpu_kernel="torch",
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
        return exchange.algorithm, exchange.kernel

    algorithm, kernel = run_threads(2, rank_program)[0]
    assert algorithm.startswith("gather of 0.01 of the elements per rank")
    assert kernel == "numpy"


def test_a_sum_from_the_host_is_written_to_weights_without_a_host_view(monkeypatch):
    def rank_program(comm):
        model = nn.ParameterList([torch.zeros(10)]).to("cuda")
        flat = FlatModel(model)
        config = Topk(dense_backend="mpi", gives="update")
        exchange = build_exchange(
            config, ExchangeContext(flat, comm, lambda *_: None, Sgd(momentum=0.0))
        )
        exchange.arm(0.5)
        model[0][8:].sum().backward()
        exchange.apply(keep=exchange.finish())
        weights = flat.params_P.cpu().tolist()
        exchange.close()
        return weights

    with one_gpu(monkeypatch):
        assert run_threads(2, rank_program, node_of=[0, 1]) == [[0] * 8 + [-1, -1]] * 2
