"""The device operations, transfers and traffic of one top-k step under `track`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.gpu.counts.counter import DeviceCounter
from benchmarks.gpu.counts.job import Job, count_on_meta_gpu
from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.topk.sparse_codec import seal_messages
from hpctrain.exchange import Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk import sparse_collective
from hpctrain.optimizer.first_moment import FirstMoment
from hpctrain.transport.nccl_reducer import NcclReducer


def count_step(job: Job, *, adam: bool = False, **keys: Any) -> tuple[DeviceCounter, int]:
    """Return the counts of a step of `Topk(**keys)`, and the number of parameters.

    The copies from DDP's buckets and back are included, and with `adam` so is the rule for Adam.
    """
    config = Topk(gives="gradient", **keys)
    flat = job.build_model(config.comes_last)
    comm = job.build_communicator()
    comm.any_thread = False  # the counter sees only this thread
    gradients = {p: torch.empty_like(p).view(-1) for p in reversed(flat.parameters)}

    def make_reducer(backend: str, wire: str, names: list[str]) -> NcclReducer:
        return NcclReducer(comm, names=names, device=flat.device)

    with (
        count_on_meta_gpu(comm) as counter,
        patch.object(sparse_collective, "seal_messages", _seal_empty_messages),
    ):
        exchange = build_exchange(config, ExchangeContext(flat, comm, make_reducer))
        by_position = {i: torch.empty_like(p) for i, p in enumerate(flat.parameters) if adam}
        moments = {i: FirstMoment(torch.empty_like(g), 0.9) for i, g in by_position.items()}
        exchange.enable_adam_rule(moments)
        for _ in range(2):  # the first step allocates
            counter.reset()
            exchange.arm()
            for parameter, gradient_N in gradients.items():
                flat.put_gradient(parameter, gradient_N, 1 / comm.size, exchange)
            exchange.finish()
            exchange.apply(keep=True)
            for parameter, gradient_N in gradients.items():
                gradient_N.copy_(flat.get_gradient(parameter))
            if exchange.adam_rule:
                with exchange.adam_rule.paying_overdue_momentum(moments, by_position):
                    pass  # the optimizer's step is not counted
    return counter, flat.n_params


def _seal_empty_messages(messages_MB: np.ndarray, *header: Any) -> None:
    """Seal messages without elements, because what the host reads from a meta tensor is invalid."""
    messages_MB.fill(0)
    seal_messages(messages_MB, *header)


def rows(job: Job) -> Iterator[tuple[str, str]]:
    for nodes, adam in ((job.nodes, False), (4 * job.nodes, False), (job.nodes, True)):
        counter, n_params = count_step(replace(job, nodes=nodes), adam=adam)
        name = f"A top-k step on {nodes} nodes"
        if adam:
            name += " with the rule for Adam"
        yield f"{name}: device operations", f"{counter.operations.total():,}"
        traffic = counter.traffic_bytes / n_params
        yield f"{name}: device traffic per parameter", f"{traffic:.0f} bytes"
        yield f"{name}: bytes between a GPU and the host", f"{counter.transfer_bytes / 1e6:.0f} MB"
