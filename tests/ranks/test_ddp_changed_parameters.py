"""A DDP script that unfreezes layers or adds groups keeps its exchange, and resumes bitwise."""

from __future__ import annotations

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.errors import EXIT_STOPPED
from hpctrain.exchange import Dense, PowerSgd, Topk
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


def train(world, out, exchange, change, stop_at=None):
    """Train for three epochs of two steps. The second and the third each begin with a change."""
    net = Net()
    net.body.requires_grad_(change != "wrapped_again")
    model = DistributedDataParallel(net, find_unused_parameters=change == "frozen_inside")
    net.body.requires_grad_(change == "added")
    optimizer = torch.optim.AdamW(net.head.parameters(), lr=0.01)
    data = dataset(8 * world.size)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    keys = {"loader": loader, "exchange": EXCHANGES[exchange], "comm": world.duplicate()}
    try:
        with hpctrain.track(model, optimizer, out=out, **keys) as track:
            for epoch in track.epochs(3):
                loader.sampler.set_epoch(epoch)
                if epoch:
                    layer = net.body[4 - 2 * epoch].requires_grad_(True)
                    optimizer.add_param_group({"params": layer.parameters()})
                    if change == "wrapped_again":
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
