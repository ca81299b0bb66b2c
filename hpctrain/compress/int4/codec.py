"""4-bit (int4) quantization of float32 vectors, with one scale per chunk of 256 elements.

Each element is rounded to the nearest level:

    x ~ d (a + b |d|) * scale          d = -7 ... 7
    scale = the mean magnitude of the chunk's non-zero elements, but large enough for the
            highest level to reach the chunk's largest element

The levels are denser near zero, because most elements are small, and zero stays zero. Fewer bits
are not enough for AdamW: the rounding error of 2 bits inflates its second moment several times.

A message holds the scales (the upper 16 bits of a float32), then the codes d + 7; code j of a byte
belongs to the j-th half of its chunk. An inf or NaN makes its entire chunk decode as inf or NaN.
Everything is local and runs on the host, except `quantize_chunks` and `dequantize_chunks`.

The numba kernels and the torch fallback give bitwise identical results; `numba_fallback.INT4`
states their cost.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from functools import partial

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4 import levels
from hpctrain.compress.int4.levels import CHUNK, CODE_BYTES, SCALE_BYTES, A, B
from hpctrain.compress.kernel_threads import map_over_ranges
from hpctrain.compress.numba_fallback import INT4, choose_numba_or_numpy

_BLOCK_ELEMENTS = 64 * CHUNK
"""Elements per block of the torch fallback, so that its temporaries fit in the CPU cache."""
THRESHOLDS_T = torch.tensor(levels.THRESHOLDS, dtype=torch.float32, device="cpu")


class Codec(ABC):
    """Encoder and decoder between float32 vectors and the messages of a quantized all-reduce."""

    kernel: str
    """The name of the implementation."""

    @abstractmethod
    def message_bytes(self, n: int) -> int:
        """Return the size in bytes of a message of n elements; always an even number."""

    @abstractmethod
    def encode(self, x_N: Tensor, message: np.ndarray) -> None:
        """Quantize a float32 vector into `message`, and overwrite it with its rounding error.

        Raises:
            ValueError: the message does not match the vector; nothing was changed.
        """

    @abstractmethod
    def decode_and_add(
        self, message: np.ndarray, out_N: Tensor, *, overwrite: bool = False
    ) -> None:
        """Decode a message, and add it to a float32 vector or overwrite that.

        Raises:
            ValueError: the message does not match the vector; nothing was changed.
        """

    def encode_sum(
        self,
        residual_N: Tensor,
        gradient_N: Tensor,
        factor: float,
        received_MB: np.ndarray,
        error_N: Tensor,
        message: np.ndarray,
    ) -> None:
        """Quantize residual + factor * gradient + the received messages, added in this order.

        Args:
            residual_N: The rounding error of earlier steps; it is not changed.
            gradient_N: This rank's gradient.
            factor: The gradient's weight.
            received_MB: (M, bytes) the messages of M other ranks; M may be 0.
            error_N: Gets the rounding error of the sum.
            message: Gets the quantized sum.
        """
        torch.add(residual_N, gradient_N, alpha=factor, out=error_N)
        for received in received_MB:
            self.decode_and_add(received, error_N)
        self.encode(error_N, message)


def make_int4_codec(max_elements: int) -> Int4Codec:
    """Return the 4-bit codec for vectors of up to `max_elements`, using numba for long ones."""
    return NumbaInt4Codec() if choose_numba_or_numpy(INT4, max_elements) == "numba" else Int4Codec()


class Int4Codec(Codec):
    """The 4-bit codec in torch operations: the fallback, and the reference for the kernels."""

    kernel = "numpy"  # the name of every fallback in `numba_fallback.py`

    def message_bytes(self, n: int) -> int:
        return math.ceil(n / CHUNK) * (SCALE_BYTES + CODE_BYTES)

    def encode(self, x_N: Tensor, message: np.ndarray) -> None:
        _check_vector_and_message(x_N, message, self.message_bytes(x_N.numel()))
        scales, codes = self._split_scales_and_codes(message)
        for chunks, rows in _iter_padded_chunks(x_N):
            encode_int4_chunks(chunks, scales[rows], codes[rows])

    def decode_and_add(
        self, message: np.ndarray, out_N: Tensor, *, overwrite: bool = False
    ) -> None:
        _check_vector_and_message(out_N, message, self.message_bytes(out_N.numel()))
        scales, codes = self._split_scales_and_codes(message)
        for chunks, rows in _iter_padded_chunks(out_N):
            decode_add_int4_chunks(chunks, scales[rows], codes[rows], overwrite)

    def _split_scales_and_codes(self, message: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Split a quantized byte buffer into views of its per-chunk scales and its 4-bit codes.

        For C chunks, their shapes are (C,) and (C, bytes).
        """
        n_chunks = len(message) // (SCALE_BYTES + CODE_BYTES)
        codes = message[SCALE_BYTES * n_chunks :].reshape(n_chunks, CODE_BYTES)
        return message[: SCALE_BYTES * n_chunks].view(np.int16), codes


class NumbaInt4Codec(Int4Codec):
    """The 4-bit codec in numba kernels, which pass over memory once and use the rank's cores."""

    kernel = "numba"

    def __init__(self) -> None:
        from hpctrain.compress.int4 import codec_numba as int4_numba

        self._kernels = int4_numba

    def encode(self, x_N: Tensor, message: np.ndarray) -> None:
        no_gradient = x_N[:0]
        no_messages = np.empty((0, message.size), np.uint8)
        self.encode_sum(x_N, no_gradient, 0.0, no_messages, x_N, message)

    def encode_sum(
        self,
        residual_N: Tensor,
        gradient_N: Tensor,
        factor: float,
        received_MB: np.ndarray,
        error_N: Tensor,
        message: np.ndarray,
    ) -> None:
        _check_vector_and_message(error_N, message, self.message_bytes(error_N.numel()))
        summands = residual_N.numpy(), gradient_N.numpy(), factor, received_MB
        encode = partial(self._kernels.encode_sum, *summands, error_N.numpy(), message)
        map_over_ranges(encode, math.ceil(len(error_N) / CHUNK), CHUNK)

    def decode_and_add(
        self, message: np.ndarray, out_N: Tensor, *, overwrite: bool = False
    ) -> None:
        _check_vector_and_message(out_N, message, self.message_bytes(out_N.numel()))
        decode = partial(self._kernels.decode_and_add, message, out_N.numpy(), overwrite)
        map_over_ranges(decode, math.ceil(len(out_N) / CHUNK), CHUNK)


class Bfloat16Codec(Codec):
    """The codec that rounds each element to bfloat16."""

    kernel = "torch"

    def message_bytes(self, n: int) -> int:
        return 2 * n

    def encode(self, x_N: Tensor, message: np.ndarray) -> None:
        _check_vector_and_message(x_N, message, self.message_bytes(x_N.numel()))
        x_N.sub_(self._view_as_bfloat16(message).copy_(x_N))

    def decode_and_add(
        self, message: np.ndarray, out_N: Tensor, *, overwrite: bool = False
    ) -> None:
        _check_vector_and_message(out_N, message, self.message_bytes(out_N.numel()))
        values_N = self._view_as_bfloat16(message)
        if overwrite:
            out_N.copy_(values_N)
        else:
            out_N.add_(values_N)

    def _view_as_bfloat16(self, message: np.ndarray) -> Tensor:
        return torch.from_numpy(message.view(np.int16)).view(torch.bfloat16)


def _check_vector_and_message(vector_N: Tensor, message: np.ndarray, nbytes: int) -> None:
    """Check that a float32 vector and its encoded buffer of `nbytes` fit the codec.

    Both must have the right dtype and shape, and be contiguous.

    Raises:
        ValueError: one of them is wrong.
    """
    if vector_N.dtype != torch.float32 or vector_N.ndim != 1 or not vector_N.is_contiguous():
        raise ValueError(
            f"quantization needs a contiguous 1-D float32 vector; got {vector_N.dtype} of shape "
            f"{tuple(vector_N.shape)} with strides {vector_N.stride()}"
        )
    if message.dtype != np.uint8 or message.shape != (nbytes,) or not message.flags.c_contiguous:
        raise ValueError(
            f"the message of {len(vector_N)} elements must be {nbytes} contiguous bytes (uint8); "
            f"got {message.dtype} of shape {message.shape} with strides {message.strides}"
        )


def _iter_padded_chunks(vector_N: Tensor) -> Iterator[tuple[np.ndarray, slice]]:
    """Yield a vector as writable arrays of whole 256-element chunks, for 4-bit quantization.

    Each array comes with the slice of the chunk indices that it covers.

    A partial last chunk is zero-padded and copied back afterwards.
    """
    values_N = vector_N.numpy()
    n_full, remainder = divmod(len(values_N), CHUNK)
    yield values_N[: n_full * CHUNK], slice(n_full)
    if remainder:
        last = np.zeros(CHUNK, np.float32)
        last[:remainder] = values_N[-remainder:]
        yield last, slice(n_full, None)
        values_N[-remainder:] = last[:remainder]


def encode_int4_chunks(x_N: np.ndarray, scales_C: np.ndarray, codes_CB: np.ndarray) -> None:
    """Quantize whole 256-element chunks to 4-bit codes with one scale each, using torch.

    `x_N` is overwritten with its rounding error.
    """
    for start in range(0, len(x_N), _BLOCK_ELEMENTS):
        x_CK = torch.from_numpy(x_N[start : start + _BLOCK_ELEMENTS]).view(-1, CHUNK)
        rows = slice(start // CHUNK, start // CHUNK + len(x_CK))
        scales, codes = quantize_chunks(x_CK)
        scales_C[rows] = scales.view(torch.int16).numpy()
        codes_CB[rows] = codes.numpy()


def decode_add_int4_chunks(
    out_N: np.ndarray, scales_C: np.ndarray, codes_CB: np.ndarray, overwrite: bool
) -> None:
    """Dequantize chunks of 4-bit codes with torch, and add them to `out_N` or overwrite it."""
    for start in range(0, len(out_N), _BLOCK_ELEMENTS):
        out_CK = torch.from_numpy(out_N[start : start + _BLOCK_ELEMENTS]).view(-1, CHUNK)
        rows = slice(start // CHUNK, start // CHUNK + len(out_CK))
        if overwrite:
            out_CK.zero_()
        scales = torch.from_numpy(scales_C[rows]).view(torch.bfloat16)
        out_CK += dequantize_chunks(scales, torch.from_numpy(codes_CB[rows]))


def quantize_chunks(x_CK: Tensor, thresholds_T: Tensor = THRESHOLDS_T) -> tuple[Tensor, Tensor]:
    """Quantize C chunks of 256 floats to 4 bits per element, on any device.

    Returns one scale per chunk (C,) and the codes, packed two to a byte (C, 128).

    Args:
        x_CK: (C, 256), float32; overwritten with the rounding error.
        thresholds_T: `THRESHOLDS_T` on the device of `x_CK`.
    """
    total = magnitude = x_CK.abs()
    while total.shape[1] > 1:  # pairwise, in the same order as the numba kernel
        total = total[:, : total.shape[1] // 2] + total[:, total.shape[1] // 2 :]
    scale = total / (x_CK != 0).sum(1, keepdim=True).clamp_min(1)
    scale = torch.maximum(scale, magnitude.amax(1, keepdim=True) * levels.MIN_SCALE_RATIO)
    # The upper 16 bits of a float32 are a bfloat16, rounded toward zero.
    scales_C = (scale[:, 0].view(torch.int32) >> 16).to(torch.int16).view(torch.bfloat16)
    scale = scales_C[:, None].float()
    # An element's level is the number of thresholds that its magnitude exceeds.
    exceeds_TCK = magnitude > scale * thresholds_T[:, None, None]
    level = exceeds_TCK.view(torch.uint8).sum(0, dtype=torch.uint8).float()
    signed = torch.where(x_CK < 0, -level, level)
    low, high = (signed + levels.ZERO_CODE).to(torch.uint8).split(CODE_BYTES, 1)
    # Subtract the decoded value, d (A + B |d|) * scale.
    x_CK.sub_(level.mul_(B).add_(A).mul_(signed).mul_(scale))
    return scales_C, low | (high << 4)


def dequantize_chunks(scales_C: Tensor, codes_CB: Tensor) -> Tensor:
    """Decode 4-bit codes and their scales into (C, 256) float32 values, on their device."""
    # The low 4 bits of the bytes hold a chunk's first half, and the high 4 bits its second.
    signed = torch.cat([codes_CB & 15, codes_CB >> 4], 1).float().sub_(levels.ZERO_CODE)
    return signed.abs().mul_(B).add_(A).mul_(signed).mul_(scales_C[:, None])
