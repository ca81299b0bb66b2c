"""Ranks whose GPU is not cuda:0. CUDA is simulated: every thread begins with GPU 0, as there."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from hpctrain.custom_loop.resume import metric_logging
from hpctrain.data.loading.device_prefetch import AsyncGpuCopier
from hpctrain.data.loading.loader import PrefetchingLoader
from hpctrain.exchange.bucket_pipeline import BucketPipeline
from hpctrain.transport import gpu_host_staging, nccl_reducer, pinned_memory
from hpctrain.transport.nccl_reducer import NcclReducer
from hpctrain.transport.pinned_memory import AsyncHostCopy
from hpctrain.transport.threads import run_threads

SECOND = torch.device("cuda", 1)


class Stream(tuple):
    def wait_event(self, event): ...


class Event:
    def record(self, stream=None):
        self.stream = stream or torch.cuda.current_stream()


@pytest.fixture(autouse=True)
def cuda(monkeypatch):
    state = threading.local()

    def current_stream(device=None):
        return Stream(("stream of", device or getattr(state, "device", torch.device("cuda", 0))))

    monkeypatch.setattr(torch.cuda, "set_device", lambda device: setattr(state, "device", device))
    monkeypatch.setattr(torch.cuda, "current_stream", current_stream)
    monkeypatch.setattr(torch.cuda, "Event", Event)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device, priority: None)


def test_a_host_copy_records_its_event_on_the_stream_of_the_source_gpu(monkeypatch):
    buffer = SimpleNamespace(copy_=lambda values, non_blocking: None)
    monkeypatch.setattr(pinned_memory, "empty_host_buffer", lambda shape, dtype, device: buffer)
    values = SimpleNamespace(is_cuda=True, shape=(3,), dtype=torch.float32, device=SECOND)
    assert AsyncHostCopy(values)._copied.stream == ("stream of", SECOND)


def in_a_new_thread(call):
    """Run a call in a new thread, and return that thread's current GPU afterwards."""

    def body():
        call()
        devices.append(torch.cuda.current_stream())

    devices = []
    thread = threading.Thread(target=body)
    thread.start()
    thread.join()
    return devices


def test_a_thread_that_polls_the_reducer_uses_the_gpu_of_its_rank(monkeypatch):
    """The watchdog is such a thread."""
    monkeypatch.setattr(nccl_reducer, "_acquire_process_group", lambda *_: None)
    monkeypatch.setattr(nccl_reducer.dist, "is_backend_available", lambda _: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: SECOND.index)
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    (reducer,) = run_threads(1, lambda comm: NcclReducer(comm, names=["a"]))
    assert in_a_new_thread(lambda: reducer.awaited_bucket_index) == [("stream of", SECOND)]


def test_the_thread_that_pins_batches_uses_the_gpu_of_its_rank(monkeypatch):
    copier = AsyncGpuCopier.__new__(AsyncGpuCopier)
    copier._device = SECOND
    loader = SimpleNamespace(
        _copier=copier, _sampler=SimpleNamespace(indices_for_this_rank=lambda _: None)
    )

    def make():
        with pytest.raises(AttributeError):  # nothing to read
            PrefetchingLoader._load_batch(loader, None)

    assert in_a_new_thread(make) == [("stream of", SECOND)]


def test_the_thread_of_a_topk_exchange_works_on_the_gpu_of_its_rank():
    devices = []

    def task():
        devices.append(torch.cuda.current_stream())
        yield from ()

    pipeline = BucketPipeline(threaded=True, device=SECOND)
    pipeline.start(0, task())
    pipeline.finish()
    pipeline.close()
    assert devices == [("stream of", SECOND)]


def test_staging_pins_host_memory_under_another_default_device(monkeypatch):
    empty, calls = torch.empty, []

    def unpinned(*args, pin_memory, **kwargs):
        buffer = empty(*args, **kwargs)
        calls.append((buffer.device.type, pin_memory))
        return buffer

    monkeypatch.setattr(torch, "empty", unpinned)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: None)
    monkeypatch.setattr(gpu_host_staging, "_CudaGradientBucket", lambda *args: None)
    bucket = SimpleNamespace(device=SECOND, shape=torch.Size([3]), dtype=torch.float32)
    with torch.device("meta"):
        gpu_host_staging.GpuToHostBucketCopier("native").start_copy_to_host(0, bucket)
    assert calls == [("cpu", True)]


def test_logged_values_are_copied_from_the_gpu_they_are_on(monkeypatch):
    """The script has never called `torch.cuda.set_device`, so the current GPU is GPU 0."""

    class OnSecond(torch.Tensor):
        is_cuda, device = True, SECOND

        def to(self, device):
            assert device == SECOND
            return self

    def rank_program(comm):
        logger = metric_logging.MetricLogger(
            comm, None, 1, dict, start, synchronous=True, on_gpu=True
        )
        logger.add_values({"loss": torch.tensor(2.0).as_subclass(OnSecond)}, 1)
        logger.finish_step_metrics(
            SimpleNamespace(step=1, samples=1, epoch=0.0), 0.1, 0, complete=True
        )
        return logger._closed_window.gpu_totals

    start = SimpleNamespace(step=0, samples=0, epoch=0.0)
    monkeypatch.setattr(
        pinned_memory, "empty_host_buffer", lambda shape, dtype, _: torch.empty(shape)
    )
    (totals,) = run_threads(1, rank_program)
    assert totals._copied.stream == ("stream of", SECOND)
    assert totals._host.tolist() == [2.0]


@pytest.mark.parametrize("threaded", [True, False])
def test_topk_orders_its_stream_after_the_gradients_and_before_the_update(threaded, monkeypatch):
    class Work(set):
        """A stream or an event, as the set of operations that are known to precede it."""

        wait_event = record = set.update

        def query(self):
            return True

    default = Work()
    state = threading.local()
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: getattr(state, "stream", default))
    monkeypatch.setattr(torch.cuda, "Event", Work)

    def task(bucket):
        stream = torch.cuda.current_stream(SECOND)
        assert f"gradient {bucket}" in stream
        yield SimpleNamespace(test=lambda: True)
        stream.add(f"sum {bucket}")

    pipeline = BucketPipeline(threaded=threaded, device=SECOND)
    for bucket in range(2):
        state.stream = Work({f"gradient {bucket}"})
        pipeline.start(bucket, task(bucket))
    pipeline.finish()
    pipeline.close()
    assert {"sum 0", "sum 1"} <= state.stream
