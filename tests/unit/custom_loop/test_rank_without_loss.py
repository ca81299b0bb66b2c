"""No exchange blocks inside backward, where a rank without a loss would never join it."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hpctrain import attach
from hpctrain.exchange import Auto, Dense, Topk, int4_allreduce_gpu
from hpctrain.transport.threads import run_threads
from tests.support import fake_gpu_nccl
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl

STEPS = 11
"""The first two rounds of the trial of `wire_dtype = "auto"` end within these steps."""
SMALL = {"bucket_mib": 0.001}


def train(exchange, device, idle, steps=STEPS, node_of=(0, 1), attached=lambda: None):
    """Train while the last rank has no samples, and return the parameters of each rank."""

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 40), nn.Tanh(), nn.Linear(40, 3)).to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with attach(model, optimizer, exchange, comm) as sync:
            attached()
            has_none = comm.rank == comm.size - 1
            for step in range(0 if has_none and idle == "join" else steps):
                inputs = torch.randn(3, 8, generator=torch.Generator().manual_seed(step))
                if not has_none or idle == "zero weight":
                    loss = model(inputs.to(device)).square().mean()
                    sync.backward(loss, samples=0 if has_none else 3)
                elif idle == "backward":
                    sync.backward(None, samples=0)
                sync.step()
        return torch.cat([p.detach().cpu().flatten() for p in model.parameters()])

    return run_threads(len(node_of), rank_program, node_of=list(node_of), only_waits=True)


@pytest.fixture
def gpu(monkeypatch):
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        yield


@pytest.mark.parametrize("idle", ["backward", "step", "join"])
def test_the_auto_wire_dtype_keeps_ranks_equal_when_one_has_no_loss(idle):
    assert torch.equal(*train(Dense(wire_dtype="auto"), "cpu", idle))


@pytest.mark.parametrize("exchange", [Auto(), Topk(gives="gradient")], ids=["auto", "topk"])
def test_top_k_keeps_ranks_equal_when_one_has_no_loss(exchange):
    assert torch.equal(*train(exchange, "cpu", "backward"))


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("idle", ["backward", "step", "join"])
@pytest.mark.parametrize("wire_dtype", ["native", "bfloat16", "int4"])
def test_a_missing_loss_on_gpus_equals_a_loss_with_zero_weight(gpu, wire_dtype, idle):
    exchange = Dense(wire_dtype=wire_dtype, **SMALL)
    expected, _ = train(exchange, "cuda", "zero weight", steps=2)
    assert all(torch.equal(results, expected) for results in train(exchange, "cuda", idle, steps=2))


@pytest.mark.slow
def test_deferring_buckets_leaves_the_result_bit_identical(gpu, monkeypatch):
    results = []
    for patience_s in (60.0, -1.0):
        monkeypatch.setattr(int4_allreduce_gpu, "_DIVISOR_TIMEOUT_S", patience_s)
        results.append(train(Dense(wire_dtype="int4", **SMALL), "cuda", "zero weight", steps=2)[0])
    assert torch.equal(*results)


@pytest.mark.slow
def test_all_nccl_connections_exist_before_the_first_step(gpu, monkeypatch):
    """Both formats of "auto" are used, within two nodes and between them."""
    began, late, use = [], [], fake_gpu_nccl.Group.use

    def watched(group, kind, tensor):
        before = len(group.used)
        use(group, kind, tensor)
        if len(began) == 4 and len(group.used) > before:
            late.append(kind)

    monkeypatch.setattr(fake_gpu_nccl.Group, "use", watched)
    exchange = Dense(wire_dtype="auto", **SMALL)
    train(exchange, "cuda", "zero weight", 7, (0, 0, 1, 1), attached=lambda: began.append(1))
    assert not late
