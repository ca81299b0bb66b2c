"""Checks after a failure that a node's GPUs compute correctly, since a broken node may respond."""

from __future__ import annotations

from hpctrain.errors import BackendError
from hpctrain.units import format_bytes

_SIZE = 256
_OWN_BYTES = 2 << 30
"""The GPU memory that the driver and the probe's own CUDA context may use."""


def probe_gpus(needed: int, *, needs_memory: bool = False) -> None:
    """Multiply two matrices on each GPU that this process sees, and check the result.

    With `needs_memory`, a GPU also fails if other processes hold a tenth of its memory.

    Raises:
        BackendError: There are fewer than `needed` GPUs, or one of them fails.
    """
    import torch

    count = torch.cuda.device_count()
    if count < needed:
        raise BackendError(f"torch finds {count} GPUs, and the job needs {needed}")
    for index in range(count):
        try:
            ones = torch.ones(_SIZE, _SIZE, device=torch.device("cuda", index))
            product = (ones @ ones).cpu()
        except RuntimeError as error:
            raise BackendError(f"GPU {index} has failed: {error}") from None
        if not product.eq(_SIZE).all():  # each entry is a sum of `_SIZE` ones
            raise BackendError(f"GPU {index} computes wrong results")
        if needs_memory:
            free_bytes, total_bytes = torch.cuda.mem_get_info(index)
            used_bytes = total_bytes - free_bytes
            if used_bytes > max(total_bytes // 10, _OWN_BYTES):
                raise BackendError(
                    f"other processes hold {format_bytes(used_bytes)} of GPU {index}"
                )
