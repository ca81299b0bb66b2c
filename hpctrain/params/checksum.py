"""Fast tensor checksums, with which ranks check that they hold the same values."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor
from xxhash import xxh3_64_hexdigest

_ROW_WORDS = 1021
"""Words in a row of the GPU checksum. An odd number keeps sign changes from canceling."""


def checksum_each_tensor(tensors: Iterable[Tensor]) -> list[str]:
    """Return a checksum of each tensor's dtype, shape and bits.

    It depends on the position of each entry, and not on the strides. A tensor on a GPU stays there,
    and the host waits once per device. Only checksums from the same kind of device are comparable.
    """
    digests: list[str] = []
    on_devices: dict[torch.device, dict[int, Tensor]] = {}
    for index, tensor in enumerate(tensors):
        flat = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
        # An empty tensor, or one of a single entry, may keep a stride that `view` refuses.
        raw = flat.as_strided((len(flat),), (1,)).view(torch.uint8)
        digests.append(f"{tensor.dtype}{tuple(tensor.shape)}")
        if raw.is_cpu:
            digests[index] += xxh3_64_hexdigest(raw.numpy().data)
        elif not raw.is_meta:
            on_devices.setdefault(raw.device, {})[index] = _checksum_on_gpu(raw)
    for sums in on_devices.values():
        for index, values in zip(sums, torch.stack([*sums.values()]).tolist(), strict=True):
            digests[index] += str(values)
    return digests


def combined_tensor_checksum(tensors: Iterable[Tensor]) -> bytes:
    """Return one checksum over the dtypes, shapes and bits of all the tensors."""
    return xxh3_64_hexdigest(" ".join(checksum_each_tensor(tensors)).encode()).encode()


def _checksum_on_gpu(raw_N: Tensor) -> Tensor:
    """Compute a checksum of a byte tensor on its GPU, without copying the bytes to the host.

    The bytes are viewed as a matrix of int32. The result is (3,) int64: weighted sums of the row
    sums, the column sums and the remaining bytes.

    The row and column sums are left to overflow in int32, because summing in a wider dtype would
    copy the tensor.
    """
    word_bytes = torch.int32.itemsize
    if raw_N.storage_offset() % word_bytes:  # `view` needs aligned memory
        raw_N = raw_N.clone()
    row_bytes = word_bytes * _ROW_WORDS
    n_aligned = len(raw_N) // row_bytes * row_bytes
    matrix = raw_N[:n_aligned].view(torch.int32).view(-1, _ROW_WORDS)
    parts = (matrix.sum(0, dtype=torch.int32), matrix.sum(1, dtype=torch.int32), raw_N[n_aligned:])
    # The weights make the sum depend on positions, and odd ones lose no bits when it wraps.
    weights = [torch.arange(len(part), device=part.device) * 2 + 1 for part in parts]
    return torch.stack([(p.long() * w * w * w).sum() for p, w in zip(parts, weights, strict=True)])
