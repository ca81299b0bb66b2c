"""What `track(..., exchange=Topk())` adds to a step of HSDP, for a Llama of 7 billion parameters.

The model is sharded by `fully_shard` itself, over a process group that sends nothing. FSDP2 cannot
compute with meta tensors, so its part of the backward pass is imitated: each unit's gradient shards
arrive in a new buffer, and the parameters' hooks are called. A copy of a list of tensors counts as
one launch, although CUDA splits a list of more than 21 million elements.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.gpu.counts.counter import DeviceCounter
from benchmarks.gpu.counts.job import Job, count_on_meta_gpu
from benchmarks.gpu.counts.topk import counting_top_k
from hpctrain import torch_compat
from hpctrain.custom_loop.fsdp.layout import FsdpCommunicators
from hpctrain.custom_loop.fsdp.track_reducer import HsdpGradientReducer
from hpctrain.custom_loop.updates.hooks import UpdateHooks
from hpctrain.exchange import Topk
from hpctrain.exchange.topk.node_defaults import MAX_RANK, choose_density
from hpctrain.params.dtensor import dtensor_like, fsdp2_modules, local_shard
from hpctrain.transport.network_hierarchy import RankGroupResolver


@dataclass(frozen=True)
class LlamaJob(Job):
    """A job whose model has the shapes of Llama 2, by default those of 7 billion parameters."""

    layers: int = 32
    width: int = 4096
    vocabulary: int = 32_000
    hidden: int = 11_008

    def build_module(self) -> nn.Module:
        def build_block() -> nn.Module:
            shapes = [(self.width, self.width)] * 4  # the attention's
            shapes += [(self.width, self.hidden)] * 2 + [(self.hidden, self.width)]
            linear = [nn.Linear(*shape, bias=False) for shape in shapes]
            return nn.Sequential(*linear, nn.RMSNorm(self.width), nn.RMSNorm(self.width))

        return nn.Sequential(
            nn.Embedding(self.vocabulary, self.width),
            *(build_block() for _ in range(self.layers)),
            nn.RMSNorm(self.width),
            nn.Linear(self.width, self.vocabulary, bias=False),
        )


@contextmanager
def _sharded_model(job: Job) -> Iterator[nn.Module]:
    """Yield the first rank's part of the model, on the meta device."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    size = job.nodes * job.ranks_per_node
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=size)
    try:
        shape = job.nodes, job.ranks_per_node
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replica", "shard"))
        with torch.device("meta"):
            model = job.build_module()
        for module in (*(m for m in model.children() if isinstance(m, nn.Sequential)), model):
            fully_shard(module, mesh=mesh)
        yield model
    finally:
        dist.destroy_process_group()


def _imitate_backward(model: nn.Module) -> None:
    """Assign each unit's gradients as FSDP2 does, inside a backward pass."""

    def reduce_units(_: object) -> None:
        for group in reversed(torch_compat.fsdp2_groups(fsdp2_modules(model))):
            parameters = torch_compat.fsdp2_parameters(group)
            sizes = [local_shard(p).numel() for p in parameters]
            parts = torch.empty(sum(sizes), device="meta").split(sizes)
            for parameter, part_N in zip(parameters, parts, strict=True):
                parameter.grad = dtensor_like(parameter, part_N)
                hooks: Any = parameter._post_accumulate_grad_hooks or {}
                for hook in hooks.values():
                    hook(parameter)

    stand_in = torch.zeros((), requires_grad=True).clone()
    stand_in.register_hook(reduce_units)
    stand_in.backward()


def _count_steps(job: Job, config: Topk | None) -> tuple[DeviceCounter, int]:
    """Return the counts of the second step, and the elements of one rank's shards."""
    world = job.build_communicator()
    layout = FsdpCommunicators(world.node(), world.cross())
    layout.replica_comm.any_thread = False  # the counter sees only this thread
    with _sharded_model(job) as model, ExitStack() as stack:
        optimizer = torch.optim.AdamW(model.parameters())
        # Neither the update nor the optimizer's state is counted.
        stack.enter_context(patch("torch.optim.adam.adam", lambda *_, **__: None))
        _imitate_backward(model)
        optimizer.step()
        optimizer.zero_grad()
        counter = stack.enter_context(count_on_meta_gpu(world))
        if config:
            density = 1.0 if config.dense_steps else choose_density(job.nodes, MAX_RANK)
            stack.enter_context(counting_top_k(counter, density))
            hooks = UpdateHooks(model, optimizer, None)
            stack.callback(hooks.close)
            HsdpGradientReducer(model, config, layout, hooks, RankGroupResolver(world, "node"))
        for _ in range(2):  # the first step allocates
            counter.reset()
            _imitate_backward(model)
            optimizer.step()
            optimizer.zero_grad()
        return counter, sum(local_shard(p).numel() for p in model.parameters())


@dataclass(frozen=True)
class AddedCost:
    """What top-k adds on one GPU. The first two are in bytes per element of its shards."""

    peak: float
    traffic: float
    launches: int
    transfer_bytes: int


def count_added_cost(job: Job, *, is_in_start: bool = False) -> AddedCost:
    """Return the cost of a step with Adam's defaults, in the dense start or after it."""
    dense, n_elements = _count_steps(job, None)
    config = Topk(gives="gradient", dense_backend="mpi", dense_steps=2 if is_in_start else 0)
    topk, _ = _count_steps(job, config)
    return AddedCost(
        peak=(topk.peak_bytes["device"] - dense.peak_bytes["device"]) / n_elements,
        traffic=(topk.traffic_bytes - dense.traffic_bytes) / n_elements,
        launches=topk.operations.total() - dense.operations.total(),
        transfer_bytes=topk.transfer_bytes,
    )


def rows(job: Job) -> Iterator[tuple[str, str]]:
    llama = LlamaJob(nodes=job.nodes, ranks_per_node=job.ranks_per_node)
    for name, is_in_start in (("A top-k step", False), ("A step of the dense start", True)):
        cost = count_added_cost(llama, is_in_start=is_in_start)
        counts = [
            f"{cost.launches:,} launches",
            f"{cost.traffic:.0f} bytes of traffic and a peak of {cost.peak:.1f} per shard element",
            f"{cost.transfer_bytes / 1e6:,.0f} MB to and from the host",
        ]
        yield f"{name} for a sharded Llama of 7 billion parameters, beyond HSDP", ", ".join(counts)
