"""Runs a script's function as one job of a small tracked training, which may be stopped."""

from __future__ import annotations

import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import EXIT_STOPPED
from hpctrain.transport.threads import run_threads
from tests.support.resuming import mlp


class Job:
    """One job of a script, which trains on 4 batches in each epoch and may be stopped."""

    def __init__(self, comm, out, stop_at):
        self.comm, self.out, self.stop_at = comm, out, stop_at
        self.model = mlp()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        samples = torch.randn(8, 4, generator=torch.Generator().manual_seed(comm.rank))
        self.loader = DataLoader(samples, batch_size=2)

    def track(self, **objects):
        given = {"loader": self.loader, "out": self.out, "comm": self.comm, **objects}
        return hpctrain.track(self.model, self.optimizer, **given)

    def batches(self):
        for inputs in self.loader:
            if get_training_services(self.comm).resume_manager.position.step == self.stop_at:
                self.request_stop()
            yield inputs

    def request_stop(self):
        get_training_services(self.comm).resume_manager._run_manager.stop._stop_file_seen = True

    def loss(self, inputs):
        self.optimizer.zero_grad()
        return (self.model(inputs) - inputs.flip(1)).square().mean()

    def train(self, after_step=None):
        for inputs in self.batches():
            self.loss(inputs).backward()
            self.optimizer.step()
            if after_step:
                after_step()


def launch(script, out, stop_at=None, ranks=1, **options):
    """Return each rank's rate, weights and the script's result, or None if it was stopped."""

    def program(comm):
        job = Job(comm, out, stop_at)
        try:
            result = script(job, **options)
        except SystemExit as stop:
            if stop.code != EXIT_STOPPED:
                raise
            return None
        return job.optimizer.param_groups[0]["lr"], values(job.model), result

    return run_threads(ranks, program)


def values(module):
    return [tensor.tolist() for tensor in module.state_dict().values()]
