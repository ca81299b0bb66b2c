"""The simulated GPU rejects unordered accesses, and the bucket pipeline orders its own."""

from __future__ import annotations

from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest
import torch

from hpctrain.exchange.bucket_pipeline import BucketPipeline
from hpctrain.transport import nccl_reducer
from hpctrain.transport.pinned_memory import download
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import GPU, FakeEvent, one_gpu
from tests.support.fake_gpu_nccl import with_nccl


@pytest.fixture(autouse=True)
def gpu(monkeypatch):
    with one_gpu(monkeypatch) as fake:
        yield fake


def races():
    return pytest.raises(AssertionError, match="no event orders")


@pytest.mark.parametrize(
    "order",
    [
        lambda side: torch.cuda.current_stream().wait_stream(side),
        lambda side: side.record_event().wait(),
        lambda side: side.record_event().synchronize(),
        lambda side: torch.cuda.synchronize(),
    ],
)
def test_the_fake_gpu_detects_access_across_streams_without_a_wait(order):
    values = torch.zeros(6, device=GPU)
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    too_early = side.record_event()
    with torch.cuda.stream(side):
        values[:2] = values[2:4] + 1
    too_early.wait()
    values[4:].add_(values[2:4])
    for use in (values.sum, values.cpu, values.tolist, values[2:].zero_):
        with races():
            use()
    order(side)
    assert values[:2].tolist() == [1, 1]


def test_the_fake_gpu_detects_a_host_read_before_its_copy_completes():
    host = torch.empty(2, pin_memory=True).copy_(torch.ones(2, device=GPU), non_blocking=True)
    with races():
        host.numpy()
    torch.cuda.current_stream().synchronize()
    assert host.tolist() == [1, 1]


def test_the_fake_gpu_detects_a_read_before_a_collective_completes(monkeypatch):
    def rank_program(comm):
        dist = nccl_reducer.dist
        dist.init_process_group("nccl", store=comm)
        values = torch.full((2,), comm.rank, device=GPU)
        work = dist.broadcast(values, 1, dist.group.WORLD, async_op=True)
        with races():
            values.sum()
        work.wait()
        return values.tolist()

    with_nccl(monkeypatch)
    assert run_threads(2, rank_program) == [[1, 1]] * 2


@pytest.mark.parametrize("name", ["Stream", "current_stream", "synchronize"])
def test_the_fake_gpu_records_calls_on_the_wrong_current_device(gpu, name):
    with torch.cuda.device(1):
        getattr(torch.cuda, name)(GPU)
        assert not gpu.strays
        getattr(torch.cuda, name)()
    assert gpu.strays.pop()


@pytest.mark.parametrize("has_events", [True, False])
def test_the_pipelines_thread_follows_the_stream_of_the_hooks(has_events, monkeypatch):
    """Under Lightning, DDP's hooks write the gradient on a stream of their own."""

    def double(gradient):
        gradient.mul_(2)
        yield from ()

    if not has_events:
        monkeypatch.setattr(BucketPipeline, "_record_event", lambda _: None)
    with (
        closing(BucketPipeline(threaded=True, device=GPU)) as pipeline,
        torch.cuda.stream(torch.cuda.Stream()),
        nullcontext() if has_events else races(),
    ):
        gradient = torch.ones(2, device=GPU)
        pipeline.start(0, double(gradient))
        pipeline.finish()
        assert gradient.tolist() == [2, 2]


def test_a_later_hop_does_not_queue_behind_a_later_gradient(gpu, monkeypatch):
    """The host has queued the whole backward pass, and the GPU does only what the host awaits."""

    def is_done(event):
        return all(gpu.host.clock.get(stream, 0) >= time for stream, time in event.clock.items())

    def send_twice(gradient):
        for _ in range(2):
            awaited.append(gpu.stream.clock[backward] - before)
            yield from download(gradient * 2)

    monkeypatch.setattr(FakeEvent, "query", is_done)
    backward = gpu.stream
    before = backward.clock[backward]
    awaited = []
    with closing(BucketPipeline(threaded=True, device=GPU)) as pipeline:
        for bucket in range(3):
            pipeline.start(bucket, send_twice(torch.ones(2, device=GPU)))
        pipeline.finish()
    assert awaited == [1, 1, 2, 2, 3, 3]


def test_a_task_whose_gradient_is_there_begins_beside_an_unfinished_one():
    def wait_for_the_second():
        yield SimpleNamespace(test=lambda: "second" in order)
        order.append("first")

    def second():
        order.append("second")
        yield from ()

    def first():
        yield from download(torch.ones(2, device=GPU))  # after this wait, all events have passed
        yield from wait_for_the_second()

    order = []
    with closing(BucketPipeline(threaded=True, device=GPU)) as pipeline:
        pipeline.start(0, first())
        pipeline.start(1, second())
        pipeline.finish()
    assert order == ["second", "first"]
