"""A small sharded model for the tests of `track(..., exchange=)` under FSDP2."""

from functools import cache

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from hpctrain.exchange import Topk
from hpctrain.transport.topology import Topology

TOPK = Topk(dense_below=64, dense_steps=1, low_rank=2)


@pytest.fixture(scope="module")
def meshes(world):
    """Return a function that gives the mesh of so many replicas and shards."""
    from torch.distributed.device_mesh import init_device_mesh

    @cache
    def make(replicas=2, shards=2):
        return init_device_mesh("cpu", (replicas, shards), mesh_dim_names=("nodes", "ranks"))

    return make


def on_nodes(world, *labels):
    comm = world.duplicate()
    comm.topology = Topology.from_node_labels(labels or [0, 0, 1, 1])
    return comm


class Net(nn.Module):
    """Has uneven shards, a matrix with an empty shard, and a head that belongs to the root."""

    def __init__(self, linear=nn.Linear):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList([linear(12, 127), linear(127, 96), linear(96, 96)])
        self.gate = linear(96, 1)
        self.head = linear(96, 3)
        self.uses_last = True
        self.reentrant = None

    def forward(self, x):
        for layer in self.layers[: 2 + self.uses_last]:
            recomputes = self.reentrant is not None and x.requires_grad
            x = checkpoint(layer, x, use_reentrant=self.reentrant) if recomputes else layer(x)
            x = x.tanh()
        return self.head(x) + self.gate(x)


def shard(model, mesh, **options):
    from torch.distributed.fsdp import fully_shard

    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def weights(model):
    return torch.cat([whole(p.detach()).flatten() for p in model.parameters()])


def request_stop(handle):
    handle._context.resume_manager._run_manager.stop._stop_file_seen = True
