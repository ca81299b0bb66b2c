"""Top-k's buckets share one message for each peer and hop, without changing the sum."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from contract.rig import ShapedParameters

from hpctrain.builders.exchange import build_exchange
from hpctrain.exchange import Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk import topk_exchange
from hpctrain.exchange.topk.bucket_bundles import BucketBundles
from hpctrain.optimizer import Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.threads import ThreadCommunicator, run_threads

SHAPES = [(30, 20), (25, 20), (20, 20), (7,), (3, 3)]
"""Three sparse buckets, and one of small parameters."""
STEPS = 3
HOPS = ("isend_irecv", "iallgather", "ialltoall", "allreduce")
LAYOUTS = {
    "gather": ([0, 1], "node", 1),
    "owner": ([0, 1, 2], "node", 2),
    "leaders, gather": ([0, 0, 1, 2], "nodes:2", 3),
    "leaders, owner": ([0, 1, 2, 3, 4], "nodes:2", 4),
}
"""The node of each rank, the groups, and the hops of one bucket."""


@pytest.fixture
def train(monkeypatch):
    """Return a function that trains, and gives the weights and rank 0's hops in each step."""
    hops = []

    def count(comm, *arguments, name, start):
        if comm.rank == 0 and comm.topology.n_nodes > 1:
            hops.append(name)
        return start(comm, *arguments)

    for name in HOPS:
        counted = partial(count, name=name, start=getattr(ThreadCommunicator, name))
        monkeypatch.setattr(ThreadCommunicator, name, lambda *args, call=counted: call(*args))

    def run_rank(comm, groups, clip_norm):
        config = Topk(density=0.1, dense_below=10, bucket_mib=0.001)
        flat = FlatModel(ShapedParameters(SHAPES), config.comes_last)
        optimizer = Sgd(momentum=0.9, clip_norm=clip_norm)
        scopes = RankGroupResolver(comm, groups)
        exchange = build_exchange(
            config, ExchangeContext(flat, comm, print, optimizer, scopes=scopes)
        )
        random = torch.Generator().manual_seed(comm.rank)
        for _ in range(STEPS):
            flat.zero_grad()
            exchange.arm(0.5)
            if comm.rank != 1:  # a rank without samples starts all of its buckets in `finish`
                terms = [p * torch.randn(p.shape, generator=random) for p in flat.parameters]
                sum(term.sum() for term in terms).backward()
            exchange.apply(keep=exchange.finish())
        weights_P = flat.params_P.clone()
        exchange.close()
        return weights_P

    def run(layout, clip_norm=None):
        node_of, groups, _ = LAYOUTS[layout]
        hops.clear()
        program = partial(run_rank, groups=groups, clip_norm=clip_norm)
        first, *others = run_threads(len(node_of), program, node_of=node_of)
        assert all(torch.equal(first, weights) for weights in others)
        return first, len(hops) / STEPS

    return run


@pytest.mark.parametrize("layout", LAYOUTS)
def test_buckets_that_start_together_take_the_hops_of_one(layout, train, monkeypatch):
    hops = LAYOUTS[layout][2]
    together, n_hops = train(layout)
    assert n_hops == hops

    # A large model overlaps its backward pass, and only the small parameters join a bucket.
    monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0)
    overlapped, n_hops = train(layout)
    assert n_hops == 3 * hops
    assert torch.equal(overlapped, together)
    assert train(layout, clip_norm=1.0)[1] == hops

    monkeypatch.setattr(BucketBundles, "take", lambda self, bucket: False)
    alone, n_hops = train(layout)
    assert n_hops > 3 * hops
    torch.testing.assert_close(alone, together)
