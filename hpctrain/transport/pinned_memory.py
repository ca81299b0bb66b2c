"""Memory of the host that a GPU copies to and from by itself, and copies that nobody waits for."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


def host_buffer(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Uninitialised host memory for copies from and to `device`: pinned where that is a GPU."""
    return torch.empty(tuple(shape), dtype=dtype, pin_memory=device.type == "cuda", device="cpu")


def host_copy(values: Tensor, device: torch.device) -> Tensor:
    """A copy on the host from which `device` can take it by itself."""
    return host_buffer(values.shape, values.dtype, device).copy_(values)


class HostCopy:
    """A tensor on its way to the host, behind the work that makes it; a `Handle`. Local.

    Args:
        values: On any device; on the CPU it is not copied.
    """

    def __init__(self, values: Tensor) -> None:
        self._host = values
        self._arrived: torch.cuda.Event | None = None
        if values.is_cuda:
            self._host = host_buffer(values.shape, values.dtype, values.device)
            self._host.copy_(values, non_blocking=True)
            self._arrived = torch.cuda.Event()
            # A thread's current GPU need not be that of `values`.
            self._arrived.record(torch.cuda.current_stream(values.device))

    def test(self) -> bool:
        """Whether the values have arrived; never waits."""
        return self._arrived is None or self._arrived.query()

    def wait(self) -> None:
        """Block until they have."""
        if self._arrived is not None and not self._arrived.query():
            self._arrived.synchronize()

    def read(self) -> Tensor:
        """The values on the host, which waits only if they have not arrived."""
        self.wait()
        return self._host
