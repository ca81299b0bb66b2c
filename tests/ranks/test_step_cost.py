"""What `sync=` adds to a step between two rounds, in operations and in elements read."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import hpctrain
from hpctrain.exchange import Dense, NoExchange
from hpctrain.params.dtensor import is_dtensor, local_shard
from hpctrain.sync import OrthoLoCo, RuleTable
from hpctrain.sync.rule import PeriodicRule
from hpctrain.sync.weight_watcher import WeightWatcher
from tests.ranks import ddp_scripts

world = ddp_scripts.world
folder = ddp_scripts.folder
pytestmark = pytest.mark.ranks(2)


class Counter(TorchDispatchMode):
    """Counts operations, and the elements of these parameters that they take."""

    def __init__(self, parameters):
        super().__init__()
        self._storages = {local_shard(p).untyped_storage() for p in parameters}
        self.operations = self.elements = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        tensors = [leaf for leaf in tree_leaves(args) if isinstance(leaf, torch.Tensor)]
        if any(map(is_dtensor, tensors)):
            self.operations += 1  # even a view is slow
        elif func is torch.ops.aten.index_select.default:  # from the flat vector
            self.operations += 1
            self.elements += len(args[2])
        elif not func.is_view:
            self.operations += 1
            read = [t for t in tensors if t.untyped_storage() in self._storages]
            self.elements += sum(map(torch.numel, read))
        return func(*args, **(kwargs or {}))


class Custom(RuleTable):
    def build(self, context):
        rule = PeriodicRule(self, context)
        rule.keeps_weights = True
        return rule


class Net(nn.Module):
    def __init__(self, n_tensors, dtype=torch.float32):
        super().__init__()
        self.weights = nn.ParameterList(torch.ones(2, 2, dtype=dtype) for _ in range(n_tensors))

    def forward(self, x):
        return (torch.stack(list(self.weights)) * x).sum()


def count_step(model, optimizer):
    def step():
        optimizer.zero_grad()
        model(torch.ones(())).backward()
        optimizer.step()

    step()
    with Counter(model.parameters()) as counter:
        step()
    return counter


@pytest.mark.parametrize(
    ("rule", "exchange", "dtype"),
    [
        (OrthoLoCo(), Dense(scope="size:1"), torch.float32),
        (OrthoLoCo(), NoExchange(), torch.bfloat16),
        (Custom(every=9), NoExchange(), torch.float32),
    ],
    ids=["ortholoco", "bfloat16", "custom"],
)
def test_292_tensors_take_at_most_30_operations(world, folder, rule, exchange, dtype):
    net = Net(292, dtype)
    optimizer = torch.optim.SGD(net.parameters(), foreach=True)
    alone = count_step(net, optimizer)
    model = DistributedDataParallel(net)
    methods = {"exchange": exchange, "sync": rule}
    with hpctrain.track(model, optimizer, out=folder, comm=world.duplicate(), **methods):
        between = count_step(model, optimizer)
        assert model.require_backward_grad_sync
    assert between.operations - alone.operations <= 30
    assert between.elements - alone.elements == 2 * 292 * 4  # two readings of the sample
    optimizer.zero_grad()
    model(torch.tensor(float(world.rank))).backward()
    assert net.weights[0].grad.eq(0.5).all()  # DDP averages again


@pytest.mark.skipif(torch.__version__ < "2.6", reason="fully_shard is public from torch 2.6 on")
@pytest.mark.parametrize("rule", [OrthoLoCo(), Custom(every=9)], ids=["ortholoco", "custom"])
def test_a_sharded_model_takes_no_operation_per_tensor(world, folder, rule):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("nodes", "ranks"))["ranks"]
    model = fully_shard(Net(32), mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), foreach=True)
    alone = count_step(model, optimizer)
    with hpctrain.track(model, optimizer, out=folder, comm=world.duplicate(), sync=rule):
        between = count_step(model, optimizer)
    assert between.operations - alone.operations <= 30


def test_the_weight_watcher_reads_at_most_one_percent_of_the_parameters_per_step():
    block = list(nn.TransformerEncoderLayer(512, 4).parameters())
    parameters = block * 8
    watcher = WeightWatcher(parameters, 1)
    with Counter(parameters) as counter:
        watcher.check()
        watcher.record_step(tuple(range(len(parameters))))
    assert 0 < counter.elements <= 250_000 <= sum(map(torch.numel, parameters)) / 100
