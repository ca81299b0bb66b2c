"""On the simulated GPU, an exchange works beside the backward pass, and leaves the host alone."""

from __future__ import annotations

from contextlib import closing, nullcontext
from functools import partial

import numpy as np
import pytest
import torch
from contract.rig import ShapedParameters

from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.topk import kernels
from hpctrain.custom_loop.ddp.flat_model import DdpFlatModel
from hpctrain.exchange import Dense, Topk, int4_allreduce
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk import topk_exchange
from hpctrain.transport import pinned_memory
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import GPU, one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.fake_gpu_streams import REGISTERED

SHAPES = [(16, 32), (33, 17), (16, 16), (5,)]
BUCKETS = {"bucket_mib": 0.001}
TOPK = BUCKETS | {"gives": "gradient", "density": 0.1, "dense_below": 8, "algorithm": "owner"}
OVER_MPI = {
    "top-k": Topk(**TOPK, dense_backend="mpi"),
    "dense start": Topk(**TOPK, dense_backend="mpi", dense_steps=5),
    "4 bits": Dense(**BUCKETS, wire_dtype="int4", dense_backend="mpi"),
}


def build(comm, config, device):
    model = ShapedParameters(SHAPES).to(device)
    flat = DdpFlatModel(model, config.comes_last, list(model.parameters()))
    reducers = partial(make_dense_reducer, comm=comm, device=flat.device, stall_check_s=60)
    return flat, build_exchange(config, ExchangeContext(flat, comm, reducers))


def announce(flat, exchange, seed, skipped=0):
    """Hand over small integers as the gradients of all but the first `skipped` parameters."""
    random = torch.Generator().manual_seed(seed)
    for parameter in reversed(flat.parameters[skipped:]):
        values_N = torch.randint(-9, 10, [parameter.numel()], generator=random).float()
        gradient_N = values_N.to(flat.device, non_blocking=True)
        flat.put_gradient(parameter, gradient_N, 0.5, exchange)


def sum_two_steps(comm, config, gpu, skipped):
    """Return each step's sums. On a GPU, the gradients arrive on a side stream, as from FSDP2."""
    flat, exchange = build(comm, config, GPU if gpu else "cpu")
    side = torch.cuda.Stream(GPU) if gpu else None
    sums = []
    with closing(exchange):
        for step in range(2):
            flat.grads_P.zero_()
            exchange.arm()
            if gpu:
                side.wait_stream(gpu.stream)
                waits = gpu.waits_here
            with torch.cuda.stream(side) if gpu else nullcontext():
                announce(flat, exchange, 10 * step + comm.rank, skipped)
            assert not gpu or gpu.waits_here == waits
            assert exchange.finish()
            exchange.apply(keep=True)
            sums.append(torch.cat([flat.get_gradient(p) for p in flat.parameters]).cpu())
    return sums


@pytest.mark.parametrize(("threaded", "skipped"), [(True, 0), (False, 0), (True, 1)])
@pytest.mark.parametrize("method", OVER_MPI)
def test_an_exchange_follows_the_gradients_on_its_own_stream(
    method, threaded, skipped, monkeypatch
):
    """The simulated GPU fails if a stream does not wait for the one that it reads from."""
    for module in (topk_exchange, int4_allreduce):
        monkeypatch.setattr(module, "MIN_THREADED_PARAMS", 0 if threaded else 1 << 18)
    program = partial(sum_two_steps, config=OVER_MPI[method], skipped=skipped)
    expected = run_threads(2, partial(program, gpu=None), node_of=[0, 1])
    start_copy = pinned_memory.AsyncHostCopy.__init__
    streams = set()

    def note_stream(copy, values):
        if values.numel() > 1:  # the norm of a residual belongs to `apply`
            streams.add(str(gpu.stream))
        start_copy(copy, values)

    with one_gpu(monkeypatch) as gpu:
        monkeypatch.setattr(pinned_memory.AsyncHostCopy, "__init__", note_stream)
        found = run_threads(2, partial(program, gpu=gpu), node_of=[0, 1])
    torch.testing.assert_close(found, expected)
    assert streams == {"side stream 0"}  # the gradients arrive on the next one


def is_registered(array):
    start = array.ctypes.data
    ranges = REGISTERED.items()
    return any(low <= start and start + array.nbytes <= low + size for low, size in ranges)


@pytest.mark.parametrize("node_of", [[0, 1], [0, 0, 0, 1, 1, 1]], ids=["1 GPU", "3 GPUs"])
def test_the_gpu_reads_the_last_messages_where_they_have_arrived(node_of, monkeypatch):
    stack = kernels._stack
    uploads = []

    def note_upload(messages):
        messages_SRB = stack(messages)
        uploads.append(np.shares_memory(messages_SRB, messages[-1]) and is_registered(messages_SRB))
        return messages_SRB

    def program(comm):
        flat, exchange = build(comm, Topk(**TOPK), GPU)
        with closing(exchange):
            exchange.arm()
            announce(flat, exchange, comm.rank)
            exchange.finish()
            exchange.apply(keep=True)
            comm.barrier()  # ranks that are threads would unpin each other's memory

    monkeypatch.setattr(kernels, "_stack", note_upload)
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        run_threads(len(node_of), program, node_of=node_of)
        assert not REGISTERED  # the memory is unpinned before it is freed
    assert uploads
    assert all(uploads)


def test_memory_that_cannot_be_pinned_costs_only_a_warning(monkeypatch, capsys):
    def refuse(_):
        raise RuntimeError("invalid argument")

    def program(comm, device):
        flat, exchange = build(comm, Topk(**TOPK), device)
        with closing(exchange):
            exchange.arm()
            announce(flat, exchange, comm.rank)
            exchange.finish()
            exchange.apply(keep=True)
            return torch.cat([flat.get_gradient(p) for p in flat.parameters]).cpu()

    expected = run_threads(4, partial(program, device="cpu"), node_of=[0, 0, 1, 1])
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        monkeypatch.setattr(torch.cuda, "check_error", refuse)
        found = run_threads(4, partial(program, device=GPU), node_of=[0, 0, 1, 1])
    torch.testing.assert_close(found, expected)
    assert "pinning failed (invalid argument)" in capsys.readouterr().err
