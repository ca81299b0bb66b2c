"""A small DDP script for the tests of `track(..., exchange=, sync=, batch=, diversity=)`."""

from __future__ import annotations

import gc
import json
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain
from hpctrain.errors import EXIT_STOPPED
from hpctrain.transport import mpi
from hpctrain.transport.nccl_reducer import init_torch_distributed


@pytest.fixture(scope="module")
def world():
    """Return the communicator of all ranks, with a Gloo process group as a script has one."""
    comm = mpi.start()
    store = init_torch_distributed("gloo", comm, 60.0)
    yield comm
    dist.destroy_process_group()
    del store
    gc.collect()  # DDP wrappers in reference cycles keep the group's threads running


@pytest.fixture
def folder(world, tmp_path):
    yield Path(world.broadcast_json(str(tmp_path)))
    world.barrier()  # rank 0 removes it


class Net(nn.Module):
    """An MLP whose branch `rare` is used only where `forward` is told to."""

    def __init__(self, norm=False, rare=False):
        super().__init__()
        torch.manual_seed(0)
        middle = [nn.BatchNorm1d(48)] if norm else []
        hidden = [nn.Linear(12, 48), *middle, nn.Tanh(), nn.Linear(48, 48), nn.Tanh()]
        self.body, self.head = nn.Sequential(*hidden), nn.Linear(48, 3)
        self.rare = nn.Linear(48, 48) if rare else None

    def forward(self, x, use_rare=False):
        hidden = self.body(x.to(self.body[0].weight.dtype)).to(x.dtype)
        return self.head(hidden + self.rare(hidden) if use_rare else hidden)


def dataset(n=192):
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(n, 12, generator=generator)
    return TensorDataset(x, x[:, :3].sin() + 0.5 * torch.randn(n, 3, generator=generator))


def vector(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


def assert_equal_on_ranks(world, model):
    assert len(set(world.allgather_bytes(vector(model).numpy().tobytes()))) == 1


def read_lines(world, file):
    """Return the lines of a JSON Lines file that rank 0 has written, on all ranks."""
    lines = world.broadcast_json(file.read_text() if world.rank == 0 else "").splitlines()
    return [json.loads(line) for line in lines]


def step_lines(world, out):
    return [line for line in read_lines(world, out / "metrics.jsonl") if line["kind"] == "step"]


def request_stop(track):
    track._context.resume_manager._run_manager.stop._stop_file_seen = True


@dataclass
class Script:
    """The usual DDP loop. Steps are counted over all epochs, from 1."""

    methods: dict = field(default_factory=dict)
    ddp: dict = field(default_factory=dict)
    norm: bool = False
    rare: bool = False
    epochs: int = 3
    batch: int = 4
    passes: int = 1
    no_sync: bool = True
    clip: float | None = None
    overflows: tuple = ()
    """The steps in which the last rank's loss is inf; the script then has a GradScaler."""
    discards: tuple = ()
    sgd: bool = False
    device: torch.device | None = None
    bfloat16: bool = False
    """True to convert all parameters but those of the last layer."""

    def wrap(self, net):
        if self.bfloat16:
            net.body.bfloat16()
        net.to(self.device)
        with torch.cuda.stream(torch.cuda.Stream(self.device)) if self.device else nullcontext():
            return DistributedDataParallel(net, find_unused_parameters=self.rare, **self.ddp)

    def run(self, world, out, stop_at=None):
        """Train, and return the model; None if the script was stopped."""
        net = Net(self.norm, self.rare)
        model = self.wrap(net)
        kind = torch.optim.SGD if self.sgd else torch.optim.AdamW
        optimizer = kind(model.parameters(), lr=0.05 if self.sgd else 0.01)
        scaler = torch.amp.GradScaler("cpu", 64.0, growth_interval=5, enabled=bool(self.overflows))
        data = dataset()
        loader = DataLoader(data, self.batch, sampler=DistributedSampler(data))
        objects = {"loader": loader, "scaler": scaler, "comm": world.duplicate()}  # as a new launch
        try:
            with hpctrain.track(model, optimizer, out=out, **objects, **self.methods) as track:
                for epoch in track.epochs(self.epochs):
                    loader.sampler.set_epoch(epoch)
                    for x, y in loader:
                        step = epoch * len(loader) + loader.batch
                        self.train_batch(world, track, model, optimizer, scaler, step, x, y)
                        if step == stop_at:
                            request_stop(track)
                    self.in_last_epoch = vector(net)
        except SystemExit as stopped:
            if stopped.code != EXIT_STOPPED:
                raise
            return None
        return net

    def train_batch(self, world, track, model, optimizer, scaler, step, x, y):
        is_last = step % self.passes == 0
        with model.no_sync() if self.no_sync and not is_last else nullcontext():
            use_rare = self.rare and step % 7 == world.rank % 2
            loss = (model(x.to(self.device), use_rare) - y.to(self.device)).square().mean()
            overflows = step in self.overflows and world.rank == world.size - 1
            scaler.scale(loss * (torch.inf if overflows else 1 / self.passes)).backward()
        if track.update_due() and is_last:
            if self.clip:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), self.clip)
            if step not in self.discards:
                scaler.step(optimizer)
                scaler.update()
            optimizer.zero_grad()
        track.record(loss=loss)

    def assert_resumes_exactly(self, world, folder, stop_at=7):
        whole = self.run(world, folder / "whole")
        assert self.run(world, folder / "parts", stop_at) is None
        resumed = self.run(world, folder / "parts")
        assert vector(whole).isfinite().all()
        assert not torch.equal(vector(whole), vector(Net(self.norm, self.rare)))
        assert torch.equal(vector(resumed), vector(whole))
        assert_equal_on_ranks(world, whole)
        assert torch.equal(self.in_last_epoch, vector(whole))
        return whole
