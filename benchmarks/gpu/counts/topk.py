"""The device operations, transfers, traffic and memory of one top-k step under `track`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.gpu.counts.counter import DeviceCounter
from benchmarks.gpu.counts.job import Job, ResNetJob, count_on_meta_gpu
from benchmarks.gpu.counts.kernels import counting_launches
from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.topk.sparse_codec import seal_messages
from hpctrain.exchange import Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk import shard_step, topk_exchange
from hpctrain.exchange.topk.group_routing import GroupRouting
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.optimizer import Sgd
from hpctrain.optimizer.first_moment import FirstMoment
from hpctrain.transport.multi_leader.slice_routes_host import HostRoutes
from hpctrain.transport.nccl_reducer import NcclReducer

DISTILGPT2 = Job(layers=6, width=768)
"""Its embedding table has almost half of the parameters, and is one bucket."""


def count_step(
    job: Job, *, adam: bool = False, group_nodes: int = 1, sgd: Sgd | None = None, **keys: Any
) -> tuple[DeviceCounter, int]:
    """Return the counts of a step of `Topk(**keys)`, and the number of parameters.

    The copies from DDP's buckets and back are included, and with `adam` so is the rule for Adam.
    The peak leaves out the optimizer's state. With `group_nodes` > 1, there are slice leaders.
    With `sgd`, top-k applies that optimizer as in a configured run, which has no DDP.
    """
    config = Topk(gives="update" if sgd else "gradient", **keys)
    flat = job.build_model(config.comes_last)
    comm = job.build_communicator()
    comm.any_thread = False  # the counter sees only this thread
    gradients = {p: torch.empty_like(p).view(-1) for p in reversed(flat.parameters) if not sgd}
    by_position = {i: torch.empty_like(p) for i, p in enumerate(flat.parameters) if adam}
    moments = {i: FirstMoment(torch.empty_like(g), 0.9) for i, g in by_position.items()}

    def make_reducer(backend: str, wire: str, names: list[str]) -> NcclReducer:
        return NcclReducer(comm, names=names, device=flat.device)

    with (
        count_on_meta_gpu(comm) as counter,
        counting_top_k(counter, 1.0 if config.dense_steps else config.density, group_nodes),
    ):
        exchange = build_exchange(config, ExchangeContext(flat, comm, make_reducer, sgd))
        exchange.enable_adam_rule(moments)
        for _ in range(2):  # the first step allocates
            counter.reset()
            exchange.arm()
            for parameter, gradient_N in gradients.items():
                flat.put_gradient(parameter, gradient_N, 1 / comm.size, exchange)
            exchange.finish()
            exchange.apply(keep=True)
            for parameter, gradient_N in gradients.items():
                if (sum_N := flat.get_gradient(parameter)) is not gradient_N:  # as torch skips it
                    gradient_N.copy_(sum_N)
            if exchange.adam_rule:
                with exchange.adam_rule.paying_overdue_momentum(moments, by_position):
                    pass  # the optimizer's step is not counted
    return counter, flat.n_params


@contextmanager
def counting_top_k(counter: DeviceCounter, density: float, group_nodes: int = 1) -> Iterator[None]:
    """Let top-k run on meta tensors in a `with` block, and count its kernels."""
    with (
        counting_launches(counter, density),
        patch.object(shard_step, "seal_messages", _seal_empty_messages),
        _in_groups_of(group_nodes),
    ):
        yield


def _adams_defaults(job: Job) -> dict[str, Any]:
    """Return the keys that top-k chooses for Adam, for a step after the dense start."""
    defaults = NodeDefaults(shapes=[(job.width, job.width)])
    defaults.choose(Topk(gives="gradient"), job.nodes)
    return {**(defaults.chosen or {}), "dense_steps": 0}


def _adams_keys(job: Job) -> dict[str, Any]:
    return {**_adams_defaults(job), "adam": True}


def count_peaks(job: Job, **keys: Any) -> tuple[float, float]:
    """Return the peak bytes per parameter in the dense start and after it, with Adam's defaults."""

    def count_peak(dense_steps: int) -> float:
        settings = {**_adams_defaults(job), **keys, "dense_steps": dense_steps}
        counter, n_params = count_step(job, adam=True, **settings)
        return counter.peak_bytes["device"] / n_params

    return count_peak(dense_steps=2), count_peak(dense_steps=0)


@contextmanager
def _in_groups_of(group_nodes: int) -> Iterator[None]:
    """Give the exchanges of a `with` block slice leaders, which one rank alone cannot plan."""

    def plan_routes(
        config: Topk, context: ExchangeContext, senders: Senders, kind: type[SparseCollective]
    ) -> GroupRouting:
        routing = GroupRouting(config, context, senders, kind)
        if group_nodes > 1:
            group_of = [node // group_nodes for node in range(senders.count)]
            n_groups = group_of[-1] + 1
            gathers = config.choose_collective(n_groups) == "gather"
            routes = HostRoutes(senders.phase_comms[0], group_of)
            routing.collective = SparseCollective(senders.count, n_groups, gathers, routes)
        return routing

    with (
        patch.object(topk_exchange, "GroupRouting", plan_routes),
        # A leader gets zeros in the place of the other nodes' messages.
        patch.object(shard_step, "validate_messages", lambda *_: True),
    ):
        yield


def _seal_empty_messages(messages_MB: np.ndarray, *header: Any) -> None:
    """Seal messages without elements, because what the host reads from a meta tensor is invalid."""
    messages_MB.fill(0)
    seal_messages(messages_MB, *header)


def rows(job: Job) -> Iterator[tuple[str, str]]:
    small = replace(job, layers=12, width=768)
    leaders = replace(job, nodes=4 * job.nodes)
    momentum = Sgd(momentum=0.9, weight_decay=1e-4)
    cases: dict[str, tuple[Job, dict[str, Any]]] = {
        "for AdamW": (job, _adams_keys(job)),
        "for AdamW on 64 nodes": (replace(job, nodes=64), _adams_keys(replace(job, nodes=64))),
        "for AdamW, with slice leaders": (leaders, _adams_keys(leaders) | {"group_nodes": 4}),
        "for AdamW, in the dense start": (job, _adams_keys(job) | {"dense_steps": 2}),
        "for AdamW, with the reference": (job, _adams_keys(job) | {"gpu_kernel": "torch"}),
        "for AdamW and 124 million parameters": (small, _adams_keys(small)),
        "for ResNet-50 with SGD": (ResNetJob(), {"sgd": momentum}),
    }
    for name, (sizes, keys) in cases.items():
        for gpus in (job.ranks_per_node, 1):
            counter, n_params = count_step(replace(sizes, ranks_per_node=gpus), **keys)
            launches = f"{counter.operations.total():,} launches"
            traffic = f"{counter.traffic_bytes / n_params:.0f} bytes per parameter"
            transfers = f"{counter.transfer_bytes / 1e6:.0f} MB to and from the host"
            quantity = f"A top-k step {name}, with {gpus} GPU(s) per node"
            yield quantity, f"{launches}, {traffic}, {transfers}"
    for model, sizes in (("", job), (" of distilgpt2's size", DISTILGPT2)):
        for gpus in (1, job.ranks_per_node):
            start, later = count_peaks(replace(sizes, ranks_per_node=gpus))
            name = f"Top-k with Adam for a GPT{model}, with {gpus} GPU(s) per node"
            yield f"{name}: peak per parameter in the dense start", f"{start:.1f} bytes"
            yield f"{name}: peak per parameter in later steps", f"{later:.1f} bytes"
