"""A script with DDP's own all-reduce resumes bitwise, also on more than two ranks."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import (
    allreduce_hook,
    fp16_compress_hook,
)
from torch.nn.parallel import DistributedDataParallel

import hpctrain
from tests.ranks import ddp_scripts
from tests.ranks.ddp_scripts import Script, vector

world, folder = ddp_scripts.world, ddp_scripts.folder
pytestmark = pytest.mark.ranks(3)

SMALL_BUCKETS = {"bucket_cap_mb": 0.002}


@dataclass
class Hooked(Script):
    """Counts the calls of its hooks, and registers a communication hook if it is given one."""

    comm_hook: object = None
    calls: list = field(default_factory=list)

    def wrap(self, net):
        model = super().wrap(net)
        net.head.weight.register_hook(lambda _: self.calls.append("gradient"))
        net.head.bias.register_post_accumulate_grad_hook(lambda _: self.calls.append("accumulated"))
        if self.comm_hook:
            model.register_comm_hook(None, self.comm_hook)
        return model


@pytest.mark.parametrize(
    "options",
    [
        {"ddp": SMALL_BUCKETS},
        {"ddp": SMALL_BUCKETS | {"gradient_as_bucket_view": True}, "norm": True},
        {"comm_hook": fp16_compress_hook},
    ],
    ids=["buckets", "views", "fp16 hook"],
)
def test_a_script_stopped_twice_resumes_bitwise_without_extra_hook_calls(world, folder, options):
    whole, parts = (Hooked(epochs=1, batch=6, **options) for _ in range(2))
    expected = whole.run(world, folder / "whole")
    for stop_at in (1, 6):
        assert parts.run(world, folder / "parts", stop_at) is None
    assert torch.equal(vector(parts.run(world, folder / "parts")), vector(expected))
    assert parts.calls == whole.calls


def test_a_resume_after_the_first_step_is_bitwise_identical(world, folder):
    def train(out, steps):
        model = Script(ddp=SMALL_BUCKETS).wrap(ddp_scripts.Net())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with hpctrain.track(model, optimizer, out=out, comm=world.duplicate()) as track:
            for step in track.steps(steps):
                optimizer.zero_grad()
                model(ddp_scripts.dataset()[world.rank + step :: 40][0]).square().mean().backward()
                optimizer.step()
        return vector(model)

    train(folder / "parts", 1)
    assert torch.equal(train(folder / "parts", 3), train(folder / "whole", 3))


def test_a_communication_hook_of_the_user_sees_no_extra_pass(world, folder):
    def count_calls(*stops):
        calls = []

        def hook(state, bucket):
            calls.append(bucket.index())
            return allreduce_hook(state, bucket)

        for stop_at in (*stops, None):
            Hooked(epochs=1, batch=8, comm_hook=hook).run(world, folder / str(stops), stop_at)
        return len(calls)

    assert count_calls(3) == count_calls()


def test_a_model_with_sparse_gradients_still_resumes(world, folder):
    for steps in (3, 5):
        model = DistributedDataParallel(nn.Sequential(nn.Embedding(9, 4, sparse=True)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with hpctrain.track(model, optimizer, out=folder / "run", comm=world.duplicate()) as track:
            trained = []
            for step in track.steps(steps):
                optimizer.zero_grad()
                model(torch.tensor([step, world.rank])).sum().backward()
                optimizer.step()
                trained.append(step)
    assert trained == [3, 4]
