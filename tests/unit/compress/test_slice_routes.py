"""Multi-leader groups: the routes of the slices, and the 4-bit all-reduces that take them."""

from __future__ import annotations

from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from contract.rig import ShapedParameters
from contract.rules import int4_round_trip
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.int4.allreduce import QuantizedAllreduce
from hpctrain.compress.int4.codec import Int4Codec
from hpctrain.exchange import Dense
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.params.flat import FlatModel
from hpctrain.state import shard_bounds
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.multi_leader.slice_routers import GpuRouter, HostRouter
from hpctrain.transport.multi_leader.slice_routes import plan_hops
from hpctrain.transport.tensor_collectives import NcclCollectives
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import GPU, one_gpu
from tests.support.fake_gpu_nccl import with_nccl


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 2)), min_size=1, max_size=12))
def test_every_summand_reaches_the_owner_once_whatever_the_groups(labels):
    size, levels = len(labels), list(zip(*labels, strict=True))
    plans = [plan_hops(size, rank, levels) for rank in range(size)]
    held = [[Counter([rank]) for _ in range(size)] for rank in range(size)]
    for hops in zip(*plans, strict=True):
        sent = {(r, to, i) for r, hop in enumerate(hops) for i, to in hop.destinations.items()}
        awaited = [
            (s, r, i) for r, hop in enumerate(hops) for i in hop.sources for s in hop.sources[i]
        ]
        assert sorted(sent) == sorted(awaited)
        for source, destination, index in sent:
            held[destination][index] += held[source][index]
    assert all(held[rank][rank] == Counter(range(size)) for rank in range(size))


@pytest.mark.parametrize("sizes", [(4, 4), (32, 32, 32, 1), (5, 2, 3)], ids=str)
def test_an_uplink_carries_each_slice_once_and_the_members_share_the_work(sizes):
    group_of = [group for group, size in enumerate(sizes) for _ in range(size)]
    plans = [plan_hops(len(group_of), rank, [group_of]) for rank in range(len(group_of))]
    for group, size in enumerate(sizes):
        leaving = [
            list(hops[1].destinations) for r, hops in enumerate(plans) if group_of[r] == group
        ]
        assert sorted(sum(leaving, [])) == [i for i, g in enumerate(group_of) if g != group]
        assert max(map(len, leaving)) <= len(group_of) // size + 1
    assert all(
        group_of[to] == group_of[r]
        for r, p in enumerate(plans)
        for to in p[0].destinations.values()
    )


@pytest.mark.parametrize("labels", [[0, 1, 2, 3], [0, 0, 0, 0]])
def test_trivial_groups_give_the_same_routes_as_no_groups(labels):
    assert plan_hops(4, 1, [labels]) == plan_hops(4, 1)


def test_a_round_with_groups_equals_the_formula():
    group_of = [0, 0, 1, 1, 1]
    x_MN = np.random.default_rng(0).normal(size=(5, 1400)).astype(np.float32)
    expected = np.empty(1400)
    for owner in range(5):
        part = slice(*shard_bounds(1400, owner, 5))
        sums = {}
        for members in ([0, 1], [2, 3, 4]):
            leader = owner if owner in members else members[owner % len(members)]
            others = [int4_round_trip(x_MN[m, part]) for m in members if m != leader]
            sums[leader] = x_MN[leader, part] + sum(others)
        own = sums.pop(owner)
        expected[part] = int4_round_trip(own + int4_round_trip(*sums.values()))

    def program(comm):
        x_N = torch.from_numpy(x_MN[comm.rank].copy())
        router = HostRouter(comm, plan_hops(5, comm.rank, [group_of]))
        QuantizedAllreduce(router, Int4Codec()).allreduce(x_N)
        return x_N.numpy()

    for result in run_threads(5, program):
        np.testing.assert_allclose(result, expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "levels"),
    [(3, []), (2562, [[0, 1, 0, 1, 1]]), (1400, [[0, 1, 0, 2, 2], [0, 1, 0, 0, 0]])],
    ids=["empty slices", "several blocks", "nodes and groups"],
)
def test_a_round_over_nccl_equals_the_hosts_and_never_waits(n, levels, monkeypatch):
    def program(comm):
        hops = plan_hops(5, comm.rank, levels)
        assert len(hops) == len(levels) + 1
        links = NcclCollectives(comm, GPU)
        router = GpuRouter(hops, comm.rank, 5, links.exchange_rows, GPU)
        int4 = QuantizedAllreduce(router, Int4Codec(GPU, block_chunks=5))
        expected_N = torch.randn(n, generator=torch.Generator().manual_seed(comm.rank))
        x_N = expected_N.to(GPU)
        waits = gpu.waits_here
        int4.allreduce(x_N)
        assert gpu.waits_here == waits
        QuantizedAllreduce(HostRouter(comm, hops), Int4Codec()).allreduce(expected_N)
        torch.testing.assert_close(x_N.cpu(), expected_N)
        return x_N.cpu().numpy().tobytes()

    with_nccl(monkeypatch)
    with one_gpu(monkeypatch) as gpu:
        assert len(set(run_threads(5, program))) == 1


def sum_gradients(comm, device, group_of):
    """Return the gradients that this rank gave, the sums that it got, and its residual."""
    flat = FlatModel(ShapedParameters(((40, 90), (6,), (70, 41))).to(device))
    reducers = partial(make_dense_reducer, comm=comm, device=flat.device, stall_check_s=60)
    context = ExchangeContext(flat, comm, reducers, group=group_of[comm.rank])
    exchange = build_exchange(Dense(wire_dtype="int4", bucket_mib=0.012), context)
    assert "with leaders in groups" in exchange.algorithm
    assert ("nccl" in exchange.algorithm) == (device == "cuda")
    given_P, got_P, residual_P = torch.zeros(3, flat.n_params)
    random = torch.Generator().manual_seed(comm.rank)
    for _ in range(3):
        fresh_P = torch.randn(flat.n_params, generator=random)
        flat.zero_grad()
        exchange.arm()
        pairs = zip(flat.parameters, flat.views(fresh_P.to(device)), strict=True)
        sum((p * gradient).sum() for p, gradient in pairs).backward()
        exchange.apply(keep=exchange.finish())
        given_P += fresh_P
        got_P += flat.grads_P.cpu()
    placed = exchange.state().tensors["residual"]
    residual_P[torch.cat([span.indices() for span in placed.pieces.spans])] = placed.tensor.cpu()
    exchange.close()
    return torch.stack([given_P, got_P, residual_P])


@pytest.mark.slow
@pytest.mark.cross_product
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("node_of", "group_of"),
    [([0, 1, 2, 3, 4], [0, 1, 0, 1, 1]), ([0, 1, 2, 2, 0, 1], [0, 0, 1, 1, 0, 0])],
    ids=["unequal groups", "two ranks per node"],
)
def test_gradients_are_delivered_or_kept_in_a_residual(node_of, group_of, device, monkeypatch):
    program = partial(sum_gradients, device=device, group_of=group_of)
    if device == "cuda":
        with_nccl(monkeypatch)
        with one_gpu(monkeypatch):
            results = run_threads(len(node_of), program, node_of=node_of)
    else:
        results = run_threads(len(node_of), program, node_of=node_of)
    given_MP, got_MP, residual_MP = torch.stack(results).unbind(1)
    assert all(got_P.equal(got_MP[0]) for got_P in got_MP)
    torch.testing.assert_close(got_MP[0] + residual_MP.sum(0), given_MP.sum(0), rtol=0, atol=1e-4)
    assert residual_MP.sum(0).std() < 0.25 * len(node_of) ** 0.5
