"""Support for torch's own DDP on the simulated GPU, among ranks that are processes.

Gloo poses as NCCL, and each group's collectives run on a stream of their own. As on a GPU, a
communication hook runs on the stream on which the wrapper was created.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from weakref import WeakKeyDictionary

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.transport import gpu_assignment, nccl_reducer, tensor_collectives
from tests.support.fake_gpu import FakeGpu, FakeGpuMode, OnGpu, collect_tensors, move, one_gpu
from tests.support.fake_gpu_nccl import CollectiveStream, StandaloneGroup


class GlooAsNccl:
    """Stand-in for `torch.distributed` in `nccl_reducer`."""

    get_backend = staticmethod(lambda _=None: "nccl")
    is_backend_available = staticmethod(lambda _: True)

    def __init__(self, gpu: FakeGpu) -> None:
        self._gpu = gpu
        self._streams = defaultdict(CollectiveStream)

    def __getattr__(self, name):
        value = getattr(dist, name)
        is_collective = name.startswith(("all_", "reduce", "broadcast"))
        return self.simulate(value) if is_collective else value

    def simulate(self, collective):
        def call(*args, group, async_op=False, **kwargs):
            tensors = collect_tensors(args)
            end = self._streams[group].launch(collective.__name__, tensors[-1], tensors[0])
            assert end is not None, "NCCL takes no host tensors"
            with torch._C.DisableTorchFunction():
                work = collective(*move(args, Tensor), group=group, async_op=True, **kwargs)

            def wait():
                work.wait()
                self._gpu.stream.wait_event(end)

            return (
                SimpleNamespace(wait=wait, is_completed=work.is_completed) if async_op else wait()
            )

        return call


def _patch_ddp(gpu: FakeGpu, patch: pytest.MonkeyPatch) -> None:
    streams = WeakKeyDictionary()
    initialize = DistributedDataParallel.__init__
    register = dist._register_comm_hook
    queue_callback = torch_compat.queue_post_backward_callback
    create_future = torch.futures.Future.__init__
    set_result = torch.futures.Future.set_result

    def initialize_on_stream(ddp, module, device_ids=None, output_device=None, **options):
        initialize(ddp, module, **options)
        streams[ddp.reducer] = gpu.stream

    def queue_simulated(callback):
        def run():
            with FakeGpuMode(gpu):
                callback()

        queue_callback(run)

    def set_result_with_event(future, result):
        future.end = gpu.stream.record_event()
        set_result(future, result)

    def register_simulated(reducer, state, hook):
        stream = streams[reducer]

        def run(state, bucket):
            buffer, gradients = move([bucket.buffer(), bucket.gradients()], OnGpu)
            simulated = SimpleNamespace(
                buffer=lambda: buffer,
                gradients=lambda: gradients,
                parameters=bucket.parameters,
                is_last=bucket.is_last,
            )
            stream.wait_stream(gpu.stream)
            stream.launch("DDP's copy into its bucket", [], [buffer])
            with FakeGpuMode(gpu), gpu.use_stream(stream):
                future = hook(state, simulated)

            def finalize():
                gpu.stream.wait_event(future.end)
                gpu.stream.launch("DDP's copy out of its bucket", [buffer], [])
                gpu.stream.wait_stream(stream)  # autograd joins the streams of the leaves

            queue_callback(finalize)
            return future

        register(reducer, state, run)

    patch.setattr(DistributedDataParallel, "__init__", initialize_on_stream)
    patch.setattr(dist, "_register_comm_hook", register_simulated)
    patch.setattr(torch_compat, "queue_post_backward_callback", queue_simulated)
    patch.setattr(torch.futures.Future, "__init__", lambda future, **_: create_future(future))
    patch.setattr(torch.futures.Future, "set_result", set_result_with_event)


@contextmanager
def one_gpu_with_ddp() -> Iterator[FakeGpu]:
    """Give this process a simulated GPU of its own, on which DDP and `NcclReducer` work."""
    with pytest.MonkeyPatch.context() as patch, one_gpu(patch) as gpu:
        _patch_ddp(gpu, patch)
        nccl = GlooAsNccl(gpu)
        patch.setattr(nccl_reducer, "dist", nccl)
        for name in ("_reduce_scatter", "_all_gather"):
            patch.setattr(nccl_reducer, name, nccl.simulate(getattr(nccl_reducer, name)))
        patch.setattr(tensor_collectives, "_create_process_group", StandaloneGroup)
        patch.setattr(dist, "is_nccl_available", lambda: True)
        patch.setattr(dist, "get_backend_config", lambda _=None: "cuda:nccl")
        patch.setattr(gpu_assignment, "unique_gpu_id", lambda _: f"GPU-{os.getpid()}")
        yield gpu
