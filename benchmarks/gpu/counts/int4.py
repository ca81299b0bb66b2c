"""The device operations and the traffic of one step with 4-bit gradients under `track`."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from benchmarks.gpu.counts.job import Job, count_on_meta_gpu
from benchmarks.gpu.counts.kernels import counting_launches
from hpctrain.builders.exchange import build_exchange
from hpctrain.exchange import Dense
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.dense_allreduce import DenseExchange
from hpctrain.transport.nccl_reducer import NcclReducer


def count_step(job: Job, config: Dense) -> tuple[int, float]:
    """Return the operations of a step, and their traffic in bytes per parameter.

    The copies from DDP's buckets and back are included. A Triton kernel is counted from the
    arguments of its launch, so Triton need not be installed.
    """
    flat = job.build_model()
    comm = job.build_communicator()
    gradients = {p: torch.empty_like(p).view(-1) for p in reversed(flat.parameters)}

    def make_reducer(backend: str, wire: str, names: list[str], scatter: bool) -> NcclReducer:
        return NcclReducer(comm, names=names, device=flat.device)

    with count_on_meta_gpu(comm) as counter, counting_launches(counter):
        exchange = build_exchange(config, ExchangeContext(flat, comm, make_reducer))
        assert isinstance(exchange, DenseExchange)
        for _ in range(2):  # the first step allocates
            counter.reset()
            exchange.arm()
            for parameter, gradient_N in gradients.items():
                flat.put_gradient(parameter, gradient_N, 1 / comm.size, exchange)
            exchange.finish_on_gpu()
            exchange.apply(keep=True)
            exchange.scale_residual(1.0)  # the GPU does not skip this in a step without an outlier
            for parameter, gradient_N in gradients.items():
                gradient_N.copy_(flat.get_gradient(parameter))
    return counter.operations.total(), counter.traffic_bytes / flat.n_params


def rows(job: Job) -> Iterator[tuple[str, str]]:
    for kernel, name in (("torch", "A 4-bit step"), ("triton", "A 4-bit step with Triton")):
        operations, traffic = count_step(job, Dense(wire_dtype="int4", gpu_kernel=kernel))
        yield f"{name}: device operations", f"{operations:,}"
        yield f"{name}: device traffic per parameter", f"{traffic:.0f} bytes"
