"""Complex tensors as pairs of real numbers, and casts that keep them complex. All are local."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from hpctrain.params.frozen_base import find_frozen_base


def view_as_real_if_complex(values: Tensor) -> Tensor:
    """View a complex tensor as real pairs, (..., 2); return other tensors unchanged."""
    return torch.view_as_real(values.resolve_conj()) if values.is_complex() else values


def view_complex128_as_real(tensor: Tensor) -> Tensor:
    """View complex128 as pairs of float64, which safetensors can store; keep other dtypes."""
    return torch.view_as_real(tensor) if tensor.dtype == torch.complex128 else tensor


def find_complex_tensors(module: nn.Module) -> list[Tensor]:
    """Return a module's complex parameters and buffers."""
    return [t for t in (*module.parameters(), *module.buffers()) if t.is_complex()]


def cast_module(module: nn.Module, device: torch.device, dtype: torch.dtype) -> nn.Module:
    """Move a module to a device, and give it the precision of `dtype`, float32 or float64.

    Complex parameters and buffers become complex64 or complex128, whereas `module.to(dtype)` would
    discard their imaginary parts. A LoRA model keeps the dtypes with which it was built.
    """
    if find_frozen_base(module):
        return module.to(device)
    found = find_complex_tensors(module)
    if not found:
        return module.to(device=device, dtype=dtype)
    for tensor in found:
        tensor.data = tensor.data.resolve_conj().to(dtype.to_complex())
    return (module.double() if dtype == torch.float64 else module.float()).to(device)
