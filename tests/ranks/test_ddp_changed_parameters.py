"""A DDP script that unfreezes layers or adds groups keeps its exchange, and resumes bitwise."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.exchange import Dense, PowerSgd, Topk
from hpctrain.sync import Average
from tests.ranks import ddp_scripts
from tests.ranks.ddp_scripts import Net, assert_equal_on_ranks, dataset, request_stop, vector

world, folder = ddp_scripts.world, ddp_scripts.folder
pytestmark = [pytest.mark.ranks(2, 3), pytest.mark.ci_ranks(2), pytest.mark.slow]

EXCHANGES = {
    "plain": None,
    "float16": Dense(wire_dtype="float16"),
    "topk": Topk(hierarchy=False, dense_below=100, dense_steps=1),
    "powersgd": PowerSgd(start_step=0),
}


def train(world, out, exchange, change, stop_at=None, *, kind=torch.optim.AdamW, named=False):
    """Train for three epochs of two steps. The second and the third may begin with a change."""
    net = Net()
    net.body.requires_grad_(not change.startswith("wrapped"))
    model = DistributedDataParallel(net, find_unused_parameters=change == "frozen_inside")
    net.body.requires_grad_(change == "added")
    list_parameters = nn.Module.named_parameters if named else nn.Module.parameters
    optimizer = kind(list_parameters(net.head), lr=0.01)
    data = dataset(8 * world.size)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    keys = {"loader": loader, "exchange": EXCHANGES[exchange], "comm": world.duplicate()}
    try:
        with hpctrain.track(model, optimizer, out=out, **keys) as track:
            for epoch in track.epochs(3):
                loader.sampler.set_epoch(epoch)
                if epoch == 1 or (epoch == 2 and change != "wrapped_once"):
                    layer = net.body[4 - 2 * epoch].requires_grad_(True)
                    optimizer.add_param_group({"params": list_parameters(layer)})
                    if change.startswith("wrapped"):
                        model = DistributedDataParallel(net)
                for x, y in loader:
                    net.zero_grad()
                    (model(x) - y).square().mean().backward()
                    if exchange == "topk" and loader.batch == 2:
                        assert (net.head.weight.grad == 0).any(), "the exchange is not in use"
                    optimizer.step()
                    if 2 * epoch + loader.batch == stop_at:
                        request_stop(track)
    except SystemExit as stopped:
        if stopped.code != EXIT_STOPPED:
            raise
        return None
    assert_equal_on_ranks(world, net)
    return vector(net)


@pytest.mark.cross_product("topk-wrapped_again", "topk-frozen_inside", "plain-frozen_inside")
@pytest.mark.parametrize("change", ["added", "wrapped_again", "frozen_inside"])
@pytest.mark.parametrize("exchange", EXCHANGES)
def test_a_stop_after_each_step_keeps_the_weights(world, folder, exchange, change):
    whole = train(world, folder / "whole", exchange, change)
    for step in range(1, 6):
        assert train(world, folder / "parts", exchange, change, step) is None
    assert torch.equal(train(world, folder / "parts", exchange, change), whole)


@pytest.mark.ci_ranks(3)  # the sum of two ranks is the same in any order of the buckets
@pytest.mark.parametrize("change", ["wrapped_again", "wrapped_once"])
def test_the_buckets_of_a_new_wrapper_are_restored(world, folder, change):
    job = partial(train, world, exchange="plain", change=change)
    assert job(folder / "parts", stop_at=3) is None
    assert job(folder / "parts", stop_at=5) is None
    assert torch.equal(job(folder / "parts"), job(folder / "whole"))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch warns while it imports the class
@pytest.mark.parametrize("optimizer", ["zero", "named"])
def test_groups_from_several_epochs_are_restored(world, folder, optimizer):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    if optimizer == "named" and torch.__version__ < "2.6":
        pytest.skip("this torch's optimizers take no names")
    zero = partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.AdamW)
    options = {"kind": zero} if optimizer == "zero" else {"named": True}
    job = partial(train, world, exchange="plain", change="added", **options)
    assert job(folder / "parts", stop_at=5) is None
    assert torch.equal(job(folder / "parts"), job(folder / "whole"))


def test_a_new_wrapper_is_refused_while_replicas_train(world, folder):
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    keys = {"sync": Average(every=2), "out": folder / "run", "comm": world.duplicate()}
    with hpctrain.track(DistributedDataParallel(net), optimizer, **keys):
        DistributedDataParallel(Net())  # another model is not affected
        with pytest.raises(UsageError, match="wrapped in DDP again"):
            DistributedDataParallel(net)
    DistributedDataParallel(net)
