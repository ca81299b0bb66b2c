"""No exchange or rule depends on torch's default dtype."""

from __future__ import annotations

import pytest
import torch

from hpctrain import attach, reconcile, sync
from hpctrain.exchange import Auto, Delayed, Dense, PowerSgd, Quantize, Topk
from hpctrain.transport.threads import run_threads

METHODS = [
    Dense(),
    Dense(wire_dtype="float16"),
    Dense(wire_dtype="int4"),
    Topk(dense_below=20),
    Auto(dense_below=20),
    PowerSgd(start_step=2),
    Quantize(),
    Delayed(),
    sync.Average(every=2, weights="inverse_gradient_norm"),
    sync.DiLoCo(every=2),
    sync.OrthoLoCo(every=2),
    sync.SparseLoCo(every=2),
    sync.Qsparse(every=2),
    sync.Leader(every=2, drip=0.1),
    sync.Elastic(every=2),
    sync.Gossip(every=2),
    sync.FedAware(every=2),
]


def train(method, comm):
    generator = torch.Generator().manual_seed(comm.rank)
    model = torch.nn.Linear(64, 64, dtype=torch.bfloat16)
    for p in model.parameters():
        p.data.copy_(torch.randn(p.shape, generator=generator, dtype=torch.float32) / 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    is_rule = isinstance(method, sync.RuleTable)
    with (reconcile if is_rule else attach)(model, optimizer, method, comm=comm) as handle:
        for _ in range(5):
            inputs = torch.randn(8, 64, generator=generator, dtype=torch.float32).bfloat16()
            optimizer.zero_grad()
            handle.backward(model(inputs).square().mean(), samples=8)
            optimizer.step()
        parts = handle.model.checkpoint_states("0").values()
        dtypes = [placed.tensor.dtype for part in parts for placed in part.tensors.values()]
    return model.weight.detach(), dtypes


@pytest.mark.ci_cases("dense2", "topk", "powersgd", "quantise", "diloco", "sparseloco", "leader")
@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.kind)
def test_the_default_dtype_changes_neither_weights_nor_state_dtypes(method):
    weights, dtypes = run_threads(2, lambda comm: train(method, comm))[0]
    try:
        for default in (torch.bfloat16, torch.float16, torch.float64):
            torch.set_default_dtype(default)
            other_weights, other_dtypes = run_threads(2, lambda comm: train(method, comm))[0]
            assert other_dtypes == dtypes
            assert isinstance(method, Auto) or torch.equal(other_weights, weights)  # Auto is timed
    finally:
        torch.set_default_dtype(torch.float32)
