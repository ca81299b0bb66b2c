"""Under CUDA's autocast, operations that have no bfloat16 kernel get float32."""

from __future__ import annotations

import warnings
from contextlib import contextmanager

import pytest
import torch
from torch import linalg

from hpctrain.control.device_setup import autocast_to_bfloat16

CALLS = {
    "rfft": torch.fft.rfft,
    "fft2": torch.fft.fft2,
    "irfft": torch.fft.irfft,
    "stft": lambda x: torch.stft(x, 4, window=x[0].detach(), return_complex=True),
    "solve": lambda x: linalg.solve(x, x.T),
    "det": lambda x: x.det(),
    "inverse": torch.inverse,
    "eigh": lambda x: linalg.eigh(x).eigenvalues,
    "qr": lambda x: linalg.qr(x).R,
    "svd": lambda x: x.svd().S,
    "svdvals": linalg.svdvals,
    "quantile": lambda x: x.quantile(0.5),
    "view_as_complex": lambda x: torch.view_as_complex(x.view(8, 2)),
    "polar": lambda x: torch.polar(x, x),
}


@contextmanager
def as_under_cuda_autocast():
    """Send CPU tensors through the autocast kernels that CUDA tensors pass."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*CUDA is not available")
        autocast_to_bfloat16("cuda")
    torch.set_autocast_enabled("cuda", True)
    try:
        with torch._C._IncludeDispatchKeyGuard(torch._C.DispatchKey.AutocastCUDA):
            yield
    finally:
        torch.set_autocast_enabled("cuda", False)


@pytest.mark.parametrize("name", CALLS)
def test_an_operation_computes_in_float32_and_has_a_gradient(name):
    matrix = (torch.eye(4) + 0.1 * torch.randn(4, 4)).bfloat16().requires_grad_()
    with as_under_cuda_autocast():
        found = CALLS[name](matrix)
    expected = CALLS[name](matrix.float())
    torch.testing.assert_close(found, expected)
    gradients = [torch.autograd.grad(result.abs().sum(), matrix) for result in (found, expected)]
    torch.testing.assert_close(*gradients, rtol=0.02, atol=0.02)


def test_other_types_and_operations_stay_as_they_are():
    with as_under_cuda_autocast():
        assert linalg.inv(torch.eye(2, dtype=torch.float64)).dtype == torch.float64
        assert torch.fft.fftshift(torch.ones(2, dtype=torch.bfloat16)).dtype == torch.bfloat16
        assert torch.is_autocast_enabled("cuda")
