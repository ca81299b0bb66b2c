"""The arithmetic of a quantized all-reduce on the gradient's device, in torch operations.

A rank's part of a bucket consists of P slices of N elements, one for each group of ranks. N is a
multiple of the chunk size. A message is a row of B bytes in the format of `codec.py`. Everything
is local, and nothing waits for the device.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Protocol

import torch
from torch import Tensor

from hpctrain.compress.int4.codec import THRESHOLDS_T, dequantize_chunks, quantize_chunks
from hpctrain.compress.int4.levels import CHUNK, CODE_BYTES, SCALE_BYTES


class DeviceCodec(Protocol):
    """The three computations between the collectives of a quantized all-reduce."""

    kernel: str
    """The name of the implementation."""

    def encode(
        self, residual_PN: Tensor, gradient_PN: Tensor, factor: float, own: int, error_PN: Tensor
    ) -> Tensor:
        """Quantize residual + factor * gradient, and return the (P, B) messages.

        `error_PN` gets the rounding errors, except that its row `own` gets the unrounded values.
        """

    def encode_sum(self, received_PB: Tensor, own: int, error_N: Tensor) -> Tensor:
        """Add all messages but row `own` to `error_N`, and return the sum as a (1, B) message.

        `error_N` is left with the rounding error of the sum.
        """

    def decode(self, messages_MB: Tensor, out_L: Tensor) -> None:
        """Overwrite `out_L` with the first L of the M * N values of the messages."""


class _TorchCodec(ABC):
    """Implements `DeviceCodec` for the number format that a subclass defines."""

    kernel = "torch"

    def encode(
        self, residual_PN: Tensor, gradient_PN: Tensor, factor: float, own: int, error_PN: Tensor
    ) -> Tensor:
        torch.add(residual_PN, gradient_PN, alpha=factor, out=error_PN)
        unrounded_N = error_PN[own].clone()
        messages_PB = self.quantize(error_PN)
        error_PN[own] = unrounded_N
        return messages_PB

    def encode_sum(self, received_PB: Tensor, own: int, error_N: Tensor) -> Tensor:
        summands_PN = self.dequantize(received_PB)
        summands_PN[own] = error_N
        torch.sum(summands_PN, 0, out=error_N)
        return self.quantize(error_N[None])

    def decode(self, messages_MB: Tensor, out_L: Tensor) -> None:
        out_L.copy_(self.dequantize(messages_MB).view(-1)[: len(out_L)])

    @abstractmethod
    def quantize(self, x_PN: Tensor) -> Tensor:
        """Return the (P, B) messages, and leave the rounding error in `x_PN`."""

    @abstractmethod
    def dequantize(self, messages_PB: Tensor) -> Tensor:
        """Return the (P, N) float32 values of messages."""


class Bfloat16DeviceCodec(_TorchCodec):
    """Rounds each element to bfloat16."""

    def quantize(self, x_PN: Tensor) -> Tensor:
        half_PN = x_PN.bfloat16()
        x_PN.sub_(half_PN)
        return half_PN.view(torch.uint8)

    def dequantize(self, messages_PB: Tensor) -> Tensor:
        return messages_PB.view(torch.bfloat16).float()


class Int4DeviceCodec(_TorchCodec):
    """Rounds each element on `device` to 4 bits. It is the reference for the fused kernels."""

    def __init__(self, device: torch.device) -> None:
        self._thresholds_T = THRESHOLDS_T.to(device)

    def quantize(self, x_PN: Tensor) -> Tensor:
        scales_C, codes_CB = quantize_chunks(x_PN.view(-1, CHUNK), self._thresholds_T)
        scales = scales_C.contiguous().view(torch.uint8).view(len(x_PN), -1)
        return torch.cat([scales, codes_CB.reshape(len(x_PN), -1)], 1)

    def dequantize(self, messages_PB: Tensor) -> Tensor:
        n_chunks = messages_PB.shape[1] // (SCALE_BYTES + CODE_BYTES)
        scales, codes = messages_PB.split([SCALE_BYTES * n_chunks, CODE_BYTES * n_chunks], 1)
        scales_C = scales.contiguous().view(torch.bfloat16).view(-1)
        return dequantize_chunks(scales_C, codes.reshape(-1, CODE_BYTES)).view(len(scales), -1)
