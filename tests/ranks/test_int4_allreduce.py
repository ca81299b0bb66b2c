"""The GPU implementation of the int4 all-reduce, with Gloo in place of NCCL."""

from __future__ import annotations

import pytest
import torch
from contract.rig import ShapedParameters

from hpctrain.exchange.buckets import make_buckets
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.int4_allreduce_gpu import GpuQuantizedReducer
from hpctrain.params.flat import FlatModel
from hpctrain.transport.nccl_reducer import NcclReducer

SHAPES = ((40, 90), (6,), (70, 11), (3,))


@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("per_group", [1, 2])
@pytest.mark.parametrize("bits", [16, 4])
def test_every_gradient_is_delivered_or_kept_in_the_residual(comm, bits, per_group):
    flat = FlatModel(ShapedParameters(SHAPES))
    buckets = make_buckets(flat.names, [p.numel() for p in flat.parameters], 4, 4000)
    reducer = NcclReducer(comm, names=["all"], backend="gloo", timeout_s=60.0)
    context = ExchangeContext(flat, comm, lambda: None)
    groups = [range(first, first + per_group) for first in range(0, comm.size, per_group)]
    sums = GpuQuantizedReducer([bits], buckets, context, reducer, groups)
    given_P = torch.zeros(flat.n_params)
    arrived_P, random = given_P.clone(), torch.Generator().manual_seed(comm.rank)
    for step in range(9):
        fresh_P = torch.randn(flat.n_params, generator=random)
        flat.grads_P.copy_(fresh_P)
        for bucket in buckets:
            sums.start_bucket_reduce(bucket.index, flat.grads_P[bucket.start : bucket.stop])
        sums.wait_for_all_buckets()
        if step % 3 < 2:  # else it was refused
            sums.commit_residual([])
            given_P += fresh_P
            arrived_P += flat.grads_P
    state = sums.state()
    sums.load_state(state)
    waits_P = torch.zeros(flat.n_params)
    placed = sums.state().tensors["residual"]
    waits_P[torch.cat([span.indices() for span in placed.pieces.spans])] = placed.tensor
    sums.close()
    of_all_P = arrived_P.clone()
    comm.broadcast(of_all_P.numpy(), 0)
    assert torch.equal(of_all_P, arrived_P)
    comm.allreduce(given_P.numpy())
    comm.allreduce(waits_P.numpy())
    torch.testing.assert_close(arrived_P + waits_P, given_P, rtol=0, atol=1e-4)
    assert waits_P.std() < {16: 0.01, 4: 0.25}[bits] * comm.size**0.5
