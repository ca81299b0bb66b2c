"""Runs a small tracked loop straight through and with a stop, for the tests of an exact resume."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import EXIT_STOPPED


def mlp():
    generator = torch.Generator().manual_seed(0)  # ranks may be threads, which share the global one
    net = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))
    for parameter in net.parameters():
        parameter.data.normal_(0, 0.5, generator=generator)
    return net


@dataclass
class Script:
    """A training script. Tests override `begin_epoch`, `batch` and `result`."""

    model: Any = field(default_factory=mlp)
    optimizer: Any = None
    given: dict = field(default_factory=dict)
    """The further arguments of `track`."""

    def __post_init__(self):
        if self.optimizer is None:
            self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.05)

    def loss(self, inputs):
        return (self.model(inputs) - inputs.flip(1)).square().mean()

    def begin_epoch(self, epoch): ...

    def batch(self, inputs, step):
        self.optimizer.zero_grad()
        self.loss(inputs).backward()
        self.optimizer.step()

    def result(self):
        tensors = [*self.model.parameters(), *self.model.buffers()]
        return [(t.to_local() if hasattr(t, "to_local") else t).tolist() for t in tensors]


def run(script, comm, out, stop_at=None, *, batches=4, epochs=3, request=None):
    """Return the script's result, or the step after which it stopped.

    `stop_at` is the step in which a stop is requested, by `request(watcher)` or the STOP file.
    """
    comm = comm.duplicate()  # as in a new process
    samples = torch.randn(2 * batches, 4, generator=torch.Generator().manual_seed(1 + comm.rank))
    loader = DataLoader(TensorDataset(samples), batch_size=2)
    given = {"loader": loader, "out": out, "comm": comm, **script.given}
    try:
        with hpctrain.track(script.model, script.optimizer, **given) as track:
            tracking = get_training_services(comm).resume_manager
            for epoch in track.epochs(epochs):
                script.begin_epoch(epoch)
                for (inputs,) in loader:
                    script.batch(inputs, tracking.position.step)
                    if tracking.position.step == stop_at and request:
                        request(tracking._run_manager.stop)
                    elif tracking.position.step == stop_at:
                        tracking._run_manager.stop._stop_file_seen = True  # looked for every 2 s
    except SystemExit as stop:
        if stop.code != EXIT_STOPPED:
            raise
        return tracking.position.step
    return script.result()


def assert_exact(make, comm, folder, stop_at=6, **more):
    """Assert that `make()` ends with the same result after a stop; return where it stopped."""
    straight = run(make(), comm, folder / "straight", **more)
    stopped = run(make(), comm, folder / "stopped", stop_at, **more)
    assert isinstance(stopped, int)
    assert run(make(), comm, folder / "stopped", **more) == straight
    return stopped
