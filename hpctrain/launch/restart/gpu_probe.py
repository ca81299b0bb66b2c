"""Checks after a failure that a node's GPUs still compute, since a broken node may well answer."""

from __future__ import annotations

from hpctrain.errors import BackendError

_SIZE = 256


def probe_gpus(needed: int) -> None:
    """Multiply two matrices on each GPU that this process sees, and check the result. Local.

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
        if not product.eq(_SIZE).all():
            raise BackendError(f"GPU {index} computes wrong results")
