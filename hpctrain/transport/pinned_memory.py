"""Pinned host buffers, and asynchronous copies between a GPU and the host."""

from __future__ import annotations

import math
import mmap
import os
import weakref
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import warn_user

_MIN_EXACT_BYTES = 1 << 18
_PORTABLE = 1
"""The flag of `cudaHostRegister` that pins memory for all GPUs."""


def empty_host_buffer(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate an uninitialized host tensor, which is pinned if `device` is a GPU."""
    return torch.empty(tuple(shape), dtype=dtype, pin_memory=device.type == "cuda", device="cpu")


def lasting_host_buffer(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate like `empty_host_buffer`, but slowly and with the exact size, for many steps.

    Torch's allocator rounds pinned memory up to a power of two, and never returns it.
    """
    nbytes = math.prod(shape) * dtype.itemsize
    if device.type != "cuda" or nbytes < _MIN_EXACT_BYTES:
        return empty_host_buffer(shape, dtype, device)
    pages = mmap.mmap(-1, nbytes)  # Registered ranges must not share a page.
    memory = np.frombuffer(pages, np.uint8)
    _pin(memory, pages, memory, device)
    return torch.from_numpy(memory).view(dtype).view(tuple(shape))


def pin_in_place(memory: np.ndarray, owner: object, device: torch.device) -> Callable[[], object]:
    """Pin bytes that share no page with others, until the result is called or `owner` is freed.

    A system may refuse, as it does for a file on a disk. Copies then work, but are slower.
    """
    try:
        return _pin(memory, memory, owner, device)
    except RuntimeError as error:
        with suppress(RuntimeError):  # CUDA reports the error once more, at the next launch
            torch.ones(1, device=device)
        warn_user(f"warning: copies to the GPU are slower, because pinning failed ({error})")
        return lambda: None


def _pin(
    memory: np.ndarray, pages: object, owner: object, device: torch.device
) -> Callable[[], object]:
    address = memory.ctypes.data
    with torch.cuda.device(device):
        status = torch.cuda.cudart().cudaHostRegister(address, memory.nbytes, _PORTABLE)
        torch.cuda.check_error(status)
    unpin = weakref.finalize(owner, _unpin, pages, address, device, os.getpid())
    unpin.atexit = False
    return unpin


def _unpin(pages: object, address: int, device: torch.device, owner_pid: int) -> None:
    """Unregister `pages` once their copies are done. The argument keeps them mapped until then."""
    if os.getpid() == owner_pid:  # A forked data worker cannot call CUDA.
        with suppress(RuntimeError), torch.cuda.device(device):  # The step reports a failed GPU.
            torch.cuda.synchronize(device)
            torch.cuda.cudart().cudaHostUnregister(address)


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
