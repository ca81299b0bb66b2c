"""Resumes scripts with DDP, FSDP and ZeRO on the launched ranks: `distributed_cases.py FOLDER`.

Rank 0 prints "CASE: exact, stopped after STEP" for each; test_resume_distributed.py reads that.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import (
    default_hooks,
    post_localSGD_hook,
    powerSGD_hook,
)
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from hpctrain.transport import mpi
from hpctrain.transport.nccl_reducer import init_torch_distributed
from tests.support.resuming import Script, assert_exact, mlp


def experts():
    net = mlp().append(nn.LayerNorm(4))
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["3.weight", "3.bias"])
    return Script(DistributedDataParallel(net))


def zero():
    model = DistributedDataParallel(mlp())
    return Script(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.05))


def fsdp1():
    return Script(FullyShardedDataParallel(mlp(), device_id=torch.device("cpu")))


def compiled_ddp():
    return Script(torch.compile(DistributedDataParallel(mlp()), backend="eager"))


def compiled_average():
    script = Script(DistributedDataParallel(torch.compile(mlp(), backend="eager")))
    script.given["ema"] = torch.optim.swa_utils.AveragedModel(script.model.module)
    return script


def powersgd(given=True):
    model = DistributedDataParallel(mlp())
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.5)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return Script(model, given={"hook": state} if given else {})


def post_local_sgd():
    model, (alone, _) = DistributedDataParallel(mlp()), dist.new_subgroups(1)
    state = post_localSGD_hook.PostLocalSGDState(None, alone, start_localSGD_iter=2)
    model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
    inner = torch.optim.AdamW(model.parameters(), lr=0.05)
    optimizer = PostLocalSGDOptimizer(inner, PeriodicModelAverager(period=5, warmup_steps=2))
    return Script(model, optimizer, {"hook": state})


def forgotten_hook():
    return powersgd(given=False)


def stateless_hook():
    model = DistributedDataParallel(mlp())
    model.register_comm_hook(dist.group.WORLD, default_hooks.fp16_compress_hook)
    return Script(model)


class Rewraps(Script):
    def __init__(self):
        net = mlp()
        net[0].requires_grad_(False)
        super().__init__(DistributedDataParallel(net))

    def begin_epoch(self, epoch):
        if epoch == 1:
            self.model = DistributedDataParallel(self.model.module.requires_grad_(True))


class Drifts(Script):
    def __init__(self):
        super().__init__(DistributedDataParallel(mlp()))

    def batch(self, inputs, step):
        super().batch(inputs, step)
        self.model.module[2].bias.data += dist.get_rank() * (step == 2)


class ShardedAccumulation(Script):
    def __init__(self):
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        super().__init__(fully_shard(mlp(), mesh=mesh))

    def batch(self, inputs, step):
        self.model.set_requires_gradient_sync(step % 5 == 0)
        self.loss(inputs).backward()
        if step % 5 == 0:
            self.optimizer.step()
            self.optimizer.zero_grad()


class ForgottenShards(Script):
    """A sharded critic that `track` is not given, and that stays gathered after each step."""

    def __init__(self):
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        super().__init__(fully_shard(mlp(), mesh=mesh))
        self.critic = fully_shard(mlp().append(nn.Linear(4, 1, bias=False)), mesh=mesh)
        nn.init.ones_(self.critic[3].weight)
        self.critic_optimizer = torch.optim.Adam(self.critic.parameters(), lr=0.05)

    def batch(self, inputs, step):
        self.optimizer.zero_grad()
        self.critic_optimizer.zero_grad()
        self.critic(self.model(inputs)).square().mean().backward()
        self.optimizer.step()
        self.critic_optimizer.step()
        with torch.no_grad():
            self.critic(inputs)


CASES = [
    experts, zero, fsdp1, compiled_ddp, compiled_average, powersgd, forgotten_hook, stateless_hook,
    post_local_sgd, Rewraps, Drifts, ShardedAccumulation, ForgottenShards,
]  # fmt: skip

if __name__ == "__main__":
    comm = mpi.start()
    store = init_torch_distributed("gloo", comm, 60.0)
    for case in CASES:
        stop_at = 9 if case is Rewraps else 6
        step = assert_exact(case, comm, Path(sys.argv[1], case.__name__), stop_at)
        if comm.rank == 0:
            print(f"{case.__name__}: exact, stopped after {step}", flush=True)
    dist.destroy_process_group()
