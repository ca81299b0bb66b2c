"""Top-k's low-rank part delivers a mean gradient of low rank at once under DDP and FSDP."""

from __future__ import annotations

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import hpctrain
from hpctrain.exchange import Topk
from hpctrain.exchange.topk import topk_exchange
from hpctrain.transport.topology import Topology
from tests.ranks import ddp_scripts
from tests.support.low_rank_model import EXCHANGE, Layers, assert_whole, compute_loss

world, folder = ddp_scripts.world, ddp_scripts.folder
pytestmark = [pytest.mark.ranks(4), pytest.mark.slow]

TOPK = Topk(**EXCHANGE, hierarchy=False)


def train(world, wrapped, model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        compute_loss(wrapped, world.rank, step).backward()
        if step:
            assert_whole(model, range(world.size), step)
        optimizer.step()


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("is_view", [False, True])
def test_the_part_is_taken_from_the_gradients_that_ddp_lends(world, folder, is_view):
    model = Layers()
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=is_view)
    optimizer = torch.optim.AdamW(model.parameters())
    with hpctrain.track(ddp, optimizer, exchange=TOPK, out=folder):
        train(world, ddp, model, optimizer, range(3))


@pytest.mark.parametrize("node_of", [[0, 0, 1, 1], [0, 0, 1, 2]], ids=["pairs", "uneven"])
def test_the_background_thread_sums_the_factors_in_each_node(world, folder, node_of, monkeypatch):
    monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0)
    comm = world.duplicate()
    comm.topology = Topology.from_node_labels(node_of)
    model = Layers()
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    exchange = Topk(**EXCHANGE, bucket_mib=0.1)
    with hpctrain.track(ddp, optimizer, exchange=exchange, comm=comm, out=folder):
        train(world, ddp, model, optimizer, range(3))


@pytest.mark.skipif(torch.__version__ < "2.6", reason="fully_shard is public from torch 2.6 on")
def test_uneven_shards_have_their_own_bases_also_after_a_resume(world, folder):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "ranks"))["ranks"]
    for length in (2, 3):
        model = fully_shard(Layers().to(memory_format=torch.contiguous_format), mesh=mesh)
        optimizer = torch.optim.AdamW(model.parameters())
        with hpctrain.attach(model, optimizer, TOPK, world.duplicate()) as sync:
            sync.track(out=folder)
            train(world, model, model, optimizer, sync.steps(length))
