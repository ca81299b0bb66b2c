"""Asynchronous host-to-GPU copies of batches on a side stream, overlapped with compute."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from hpctrain.data.loading.nested_batch import BatchData
from hpctrain.data.loading.opaque_batch import OpaqueBatch


@dataclass(frozen=True)
class PendingGpuCopy:
    """A micro-batch whose asynchronous host-to-GPU copy has been enqueued."""

    inputs: BatchData
    targets: BatchData
    copy_done: torch.cuda.Event

    def wait(self) -> tuple[BatchData, BatchData]:
        """Make the current CUDA stream wait for the copy, and return (inputs, targets).

        The host does not block.
        """
        stream = torch.cuda.current_stream(self.inputs.device)
        stream.wait_event(self.copy_done)
        for tensor in (self.inputs, self.targets):
            tensor.record_stream(stream)  # it was allocated on the copy stream
        return self.inputs, self.targets


@dataclass(frozen=True)
class DeferredGpuCopy:
    """A micro-batch of arbitrary Python objects, which is copied to the GPU on the compute stream.

    The objects may hold tensors that `record_stream` cannot reach, so a side stream would not be
    safe.
    """

    inputs: BatchData
    targets: BatchData
    device: torch.device

    def wait(self) -> tuple[BatchData, BatchData]:
        """Enqueue the copy on the current CUDA stream, and return (inputs, targets)."""
        inputs = self.inputs.to(self.device, non_blocking=True)
        return inputs, self.targets.to(self.device, non_blocking=True)


GpuCopy = PendingGpuCopy | DeferredGpuCopy


class AsyncGpuCopier:
    """Copies micro-batches to a GPU on a dedicated CUDA stream. Usable from any thread.

    Args:
        device: The target GPU.
        expand: Converts compact stored inputs, such as uint8 images, to model inputs on the GPU.
    """

    def __init__(self, device: torch.device, expand: Callable[[Any], BatchData] | None) -> None:
        self._device = device
        self._expand = expand
        self._stream = torch.cuda.Stream(device)

    def set_current_cuda_device(self) -> None:
        """Make the target GPU the calling thread's current CUDA device.

        A new thread defaults to GPU 0. Pinning memory or leaving a stream context would create a
        CUDA context there.
        """
        torch.cuda.set_device(self._device)

    def start_copy_to_gpu(self, inputs: BatchData, targets: BatchData) -> GpuCopy:
        """Enqueue a non-blocking copy of a micro-batch from pinned memory to the GPU."""
        if isinstance(inputs, OpaqueBatch):
            return DeferredGpuCopy(inputs, targets, self._device)
        self.set_current_cuda_device()
        with torch.cuda.stream(self._stream):
            inputs = inputs.to(self._device, non_blocking=True)
            if self._expand is not None:
                inputs = self._expand(inputs)
            targets = targets.to(self._device, non_blocking=True)
            copied = torch.cuda.Event()
            copied.record(self._stream)
        return PendingGpuCopy(inputs, targets, copied)
