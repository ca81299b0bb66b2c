"""Stage GPU gradient buckets in pinned host memory for an all-reduce on the CPU.

A side stream waits for the work that produced the bucket, casts it to the wire dtype if there is
one, and copies it to pinned memory; an event marks the end of the copy. After the all-reduce, the
copy back runs on the same stream and the caller's stream waits for it, so no host thread blocks the
GPU's queue. CPU buckets are used as they are.
"""

from __future__ import annotations

from typing import Protocol

import torch
from torch import Tensor

from hpctrain.transport.half_allreduce import HALF_DTYPES, CpuBucketAllreduce, WireDtype
from hpctrain.transport.pinned_memory import lasting_host_buffer


class HostStagedBucket(Protocol):
    """A gradient bucket that is in host memory, or being copied there, for a CPU all-reduce."""

    def all_reduce(self, allreduce: CpuBucketAllreduce) -> None:
        """All-reduce the CPU copy of a gradient bucket, and start copying the result back.

        It blocks, and may be called from a background thread. Collective.
        """

    def wait_for_copy_to_gpu(self) -> None:
        """Make the current CUDA stream wait until the reduced bucket is back on the GPU. Local."""


class GpuToHostBucketCopier:
    """Copies gradient buckets from the GPU to pinned host memory, for MPI to all-reduce them.

    The pinned buffers are reused between steps.

    Args:
        wire_dtype: The dtype that is sent. CUDA buckets are cast on the GPU before the copy.
    """

    def __init__(self, wire_dtype: WireDtype) -> None:
        self._wire = HALF_DTYPES.get(wire_dtype)
        self._buffers: dict[int, tuple[Tensor | None, Tensor]] = {}
        self._stream: torch.cuda.Stream | None = None

    def start_copy_to_host(self, index: int, bucket: Tensor) -> HostStagedBucket:
        """Start an asynchronous copy of a gradient bucket from the GPU to host memory. Local.

        Call it in the thread that computed the bucket. A CPU bucket is not copied.
        """
        if bucket.device.type == "cpu":
            return _CpuGradientBucket(bucket)
        if self._stream is None:
            self._stream = torch.cuda.Stream(bucket.device)
        wire = self._wire or bucket.dtype
        cast, host = self._buffers.get(index, (None, None))
        if host is None or host.shape != bucket.shape or host.dtype != wire:
            cast = None if wire == bucket.dtype else torch.empty_like(bucket, dtype=wire)
            host = lasting_host_buffer(bucket.shape, wire, bucket.device)
            self._buffers[index] = cast, host
        return _CudaGradientBucket(bucket, cast, host, self._stream)


class _CpuGradientBucket:
    """A gradient bucket that is already on the CPU, and so is all-reduced without any copies."""

    def __init__(self, bucket: Tensor) -> None:
        self._bucket = bucket

    def all_reduce(self, allreduce: CpuBucketAllreduce) -> None:
        allreduce.sum_over_ranks(self._bucket)

    def wait_for_copy_to_gpu(self) -> None:
        pass


class _CudaGradientBucket:
    """A gradient bucket on the GPU that is all-reduced through a copy in pinned host memory.

    Both copies, to the host and back, run on a separate CUDA stream.
    """

    def __init__(
        self, bucket: Tensor, rounded: Tensor | None, on_host: Tensor, stream: torch.cuda.Stream
    ) -> None:
        self._bucket = bucket
        self._rounded = rounded
        self._on_host = on_host
        self._stream = stream
        self._copied = torch.cuda.Event()
        self._returned = torch.cuda.Event()
        stream.wait_stream(torch.cuda.current_stream(bucket.device))
        with torch.cuda.stream(stream):
            if rounded is not None:
                rounded.copy_(bucket)
            on_host.copy_(bucket if rounded is None else rounded, non_blocking=True)
            self._copied.record(stream)
        # The allocator must not hand the bucket's memory out while the side stream reads it.
        bucket.record_stream(stream)

    def all_reduce(self, allreduce: CpuBucketAllreduce) -> None:
        # A new thread defaults to GPU 0, where leaving the stream block would create a context.
        torch.cuda.set_device(self._bucket.device)
        self._copied.synchronize()
        allreduce.sum_over_ranks(self._on_host)
        with torch.cuda.stream(self._stream):
            if self._rounded is None:
                self._bucket.copy_(self._on_host, non_blocking=True)
            else:
                self._rounded.copy_(self._on_host, non_blocking=True)
                self._bucket.copy_(self._rounded)
            self._returned.record(self._stream)

    def wait_for_copy_to_gpu(self) -> None:
        torch.cuda.current_stream(self._bucket.device).wait_event(self._returned)
