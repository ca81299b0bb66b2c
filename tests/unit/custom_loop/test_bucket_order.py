"""When the buckets of `attach` start, whatever the order in which layers were registered."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from hpctrain import attach
from hpctrain.custom_loop.grad_sync.gradient_order import GradientOrderObserver
from hpctrain.exchange import Dense, Topk
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl

SMALL = {"bucket_mib": 0.001}
EXCHANGES = {
    "dense": Dense(**SMALL),
    "bfloat16": Dense(wire_dtype="bfloat16", **SMALL),
    "int4": Dense(wire_dtype="int4", **SMALL),
    "topk": Topk(density=0.2, dense_below=20, hierarchy=False, **SMALL),
    "owner": Topk(density=0.2, dense_below=20, hierarchy=False, algorithm="owner", **SMALL),
}


def train(exchange, device, orders, *unused):
    """Return how many buckets had started before the input layer's gradient, and the weights."""
    torch.manual_seed(0)
    initial = nn.ModuleList([*(nn.Linear(16, 16, bias=False) for _ in range(4)), *unused])
    inputs = torch.randn(3, 2, 4, 16)

    def rank_program(comm):
        layers = copy.deepcopy(initial).to(device)
        optimizer = torch.optim.SGD(layers.parameters(), lr=0.1)
        started = []
        with attach(layers, optimizer, exchange, comm=comm) as sync:
            hooks = sync._reducer.exchange._bucket_hooks
            first = layers[orders[comm.rank][0]]
            first.weight.register_hook(lambda _: started.append(hooks.n_started))
            for hidden in inputs[:, comm.rank].to(device):
                for index in orders[comm.rank]:
                    hidden = layers[index](hidden)
                optimizer.zero_grad()
                hidden.square().mean().backward()
                optimizer.step()
        return started, [p.tolist() for p in layers.parameters()]

    first, second = run_threads(2, rank_program, only_waits=True)
    assert first[1] == second[1]
    return first


@pytest.fixture(params=["cpu", "cuda"])
def device(request, monkeypatch):
    if request.param == "cpu":
        yield "cpu"
        return
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        yield "cuda"


@pytest.mark.slow
@pytest.mark.parametrize("name", EXCHANGES)
def test_buckets_are_reordered_to_match_backward_without_changing_the_result(
    name, device, monkeypatch
):
    orders = [(3, 0, 1, 2), (3, 1, 0, 2)]
    started, weights = train(EXCHANGES[name], device, orders)
    assert started == [0, 3, 3]
    monkeypatch.setattr(GradientOrderObserver, "agree", lambda *_: None)
    assert train(EXCHANGES[name], device, orders) == ([0, 0, 0], weights)


@pytest.mark.slow
def test_no_bucket_is_in_flight_while_sync_batchnorm_may_use_nccl(device):
    norm = nn.SyncBatchNorm(16, affine=False)
    started, _ = train(EXCHANGES["int4"], device, [range(4)] * 2, norm)
    assert started == [0 if device == "cuda" else 3] * 3


def test_a_node_of_one_rank_starts_its_buckets_in_the_order_of_the_nodes_with_horovod():
    exchange = Topk(density=0.2, dense_below=20, dense_backend="horovod", **SMALL)

    def rank_program(comm):
        layers = nn.ModuleList(nn.Linear(16, 16, bias=False) for _ in range(4))
        optimizer = torch.optim.SGD(layers.parameters(), lr=0.1)
        with attach(layers, optimizer, exchange, comm=comm) as sync:
            for _ in range(2):
                optimizer.zero_grad()
                nn.Sequential(*reversed(layers))(torch.ones(16)).sum().backward()
                optimizer.step()
            return sync._reducer.exchange._bucket_hooks.order

    assert run_threads(3, rank_program, node_of=[0, 0, 1], only_waits=True) == [[0, 1, 2, 3]] * 3
