"""Pinned host buffers, and asynchronous copies between a GPU and the host."""

from __future__ import annotations

from collections.abc import Generator, Sequence

import numpy as np
import torch
from torch import Tensor


def empty_host_buffer(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate an uninitialized host tensor, which is pinned if `device` is a GPU."""
    return torch.empty(tuple(shape), dtype=dtype, pin_memory=device.type == "cuda", device="cpu")


def pinned_copy(values: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to host memory, pinned if `device` is a GPU, for a non-blocking transfer."""
    return empty_host_buffer(values.shape, values.dtype, device).copy_(values)


class AsyncHostCopy:
    """Non-blocking copy of a tensor from the GPU to the CPU, to be polled or waited for.

    The copy is enqueued after the work that produces the tensor.

    Args:
        values: A tensor on any device; a CPU tensor is not copied.
    """

    def __init__(self, values: Tensor) -> None:
        self._host = values
        self._copied: torch.cuda.Event | None = None
        if values.is_cuda:
            self._host = empty_host_buffer(values.shape, values.dtype, values.device)
            self._host.copy_(values, non_blocking=True)
            self._copied = torch.cuda.Event()
            # A thread's current GPU need not be that of `values`.
            self._copied.record(torch.cuda.current_stream(values.device))

    def test(self) -> bool:
        """Return whether the copy to the host has completed, without blocking."""
        return self._copied is None or self._copied.query()

    def wait(self) -> None:
        """Block until the copy to the host has completed."""
        if self._copied is not None and not self._copied.query():
            self._copied.synchronize()

    def wait_and_get_tensor(self) -> Tensor:
        """Wait until the GPU-to-CPU copy has completed, and return the CPU tensor."""
        self.wait()
        return self._host


def download(values: Tensor) -> Generator[AsyncHostCopy, None, np.ndarray]:
    """Return a tensor as an array, within a task. A CPU tensor is neither copied nor waited for."""
    copy = AsyncHostCopy(values)
    if values.is_cuda:
        yield copy
    return copy.wait_and_get_tensor().numpy()


def upload(values: np.ndarray, device: torch.device) -> Tensor:
    """Copy an array to `device` without blocking the host. A CPU shares the array's memory."""
    if device.type == "cpu":
        return torch.from_numpy(values)
    with torch.cuda.device(device):  # pinning would open a context on the current GPU
        return pinned_copy(torch.from_numpy(values), device).to(device, non_blocking=True)
