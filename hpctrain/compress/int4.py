"""Vectors in 4 bits per entry and one scale for 256 of them, rounded to the nearest level.

    x ~ d (a + b |d|) * scale          d = -7 ... 7
    scale = the mean magnitude of what is not zero in the chunk, but at least so much that the
            largest level reaches its largest entry

Levels lie closer where entries are small, because most are, and zero stays zero. Fewer
bits would not do for AdamW: what 2 bits round off makes its second moment several times too large.

A message holds the scales (the upper half of a float32), then the codes d + 7: code j of a byte
belongs to the j-th half of its chunk. inf or NaN makes its whole chunk inf or NaN for every reader.
Everything is local and on the host, but for `round_off` and `entries`.

The numba kernels and the torch fallback give bitwise identical results; `kernels.INT4` has their
cost.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4_levels import (
    CHUNK,
    CODE_BYTES,
    CUTS,
    LEAST_SHARE,
    MIDDLE,
    SCALE_BYTES,
    A,
    B,
)
from hpctrain.compress.numba_fallback import INT4, choose_kernel

_AT_ONCE = 64 * CHUNK
"""Entries whose temporaries fit the cache."""


class FourBits:
    """How vectors are written and read.

    Args:
        most: The number of elements of the longest vector; 0 if nothing will be quantized.
    """

    def __init__(self, most: int) -> None:
        self.kernel = choose_kernel(INT4, most)
        self._write, self._add = write, add
        if self.kernel == "numba":
            from hpctrain.compress import int4_numba

            self._write, self._add = int4_numba.write, int4_numba.add

    def message_bytes(self, n: int) -> int:
        """Of the message of a vector of n entries; an even number."""
        return -(-n // CHUNK) * (SCALE_BYTES + CODE_BYTES)

    def write(self, x_N: Tensor, message: np.ndarray) -> None:
        """Quantize a float32 vector into `message`, and leave the residual in the vector. Local.

        Raises:
            ValueError: the message is not that of such a vector; nothing was changed.
        """
        _require_fit(x_N, message, self.message_bytes(x_N.numel()))
        scales, codes = self._parts(message)
        for chunks, here in _in_chunks(x_N):
            self._write(chunks, scales[here], codes[here])

    def add(self, message: np.ndarray, out_N: Tensor, *, to_zero: bool = False) -> None:
        """Add the values of a message to a float32 vector, or overwrite it with them. Local.

        Raises:
            ValueError: the message is not that of such a vector; nothing was changed.
        """
        _require_fit(out_N, message, self.message_bytes(out_N.numel()))
        scales, codes = self._parts(message)
        for chunks, here in _in_chunks(out_N):
            self._add(chunks, scales[here], codes[here], to_zero)

    def _parts(self, message: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Scales (C,) and codes (C, bytes), aliasing the message."""
        n_chunks = len(message) // (SCALE_BYTES + CODE_BYTES)
        codes = message[SCALE_BYTES * n_chunks :].reshape(n_chunks, CODE_BYTES)
        return message[: SCALE_BYTES * n_chunks].view(np.int16), codes


class Bfloat16:
    """The same with 16 bits per entry, each with its own exponent."""

    kernel = "torch"

    def message_bytes(self, n: int) -> int:
        """As `FourBits.message_bytes`."""
        return 2 * n

    def write(self, x_N: Tensor, message: np.ndarray) -> None:
        """As `FourBits.write`."""
        _require_fit(x_N, message, self.message_bytes(x_N.numel()))
        x_N.sub_(self._entries(message).copy_(x_N))

    def add(self, message: np.ndarray, out_N: Tensor, *, to_zero: bool = False) -> None:
        """As `FourBits.add`."""
        _require_fit(out_N, message, self.message_bytes(out_N.numel()))
        (out_N.copy_ if to_zero else out_N.add_)(self._entries(message))

    def _entries(self, message: np.ndarray) -> Tensor:
        return torch.from_numpy(message.view(np.int16)).view(torch.bfloat16)


def _require_fit(vector_N: Tensor, message: np.ndarray, nbytes: int) -> None:
    """Check the dtype, shape and contiguity of a vector and of its message of `nbytes`. Local.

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


def _in_chunks(vector_N: Tensor) -> Iterator[tuple[np.ndarray, slice]]:
    """A vector as whole chunks to change, and their numbers; its end is padded, and copied back.

    By NumPy: each call of torch's would hand the interpreter to the thread of backward.
    """
    values_N = vector_N.numpy()
    whole, left = divmod(len(values_N), CHUNK)
    yield values_N[: whole * CHUNK], slice(whole)
    if left:
        last = np.zeros(CHUNK, np.float32)
        last[:left] = values_N[-left:]
        yield last, slice(whole, None)
        values_N[-left:] = last[:left]


def write(x_N: np.ndarray, scales_C: np.ndarray, codes_CB: np.ndarray) -> None:
    """Fill scales and codes for whole chunks, and leave in `x_N` what they do not say."""
    for start in range(0, len(x_N), _AT_ONCE):
        x_CK = torch.from_numpy(x_N[start : start + _AT_ONCE]).view(-1, CHUNK)
        here = slice(start // CHUNK, start // CHUNK + len(x_CK))
        scales, codes = round_off(x_CK)
        scales_C[here], codes_CB[here] = scales.view(torch.int16).numpy(), codes.numpy()


def add(out_N: np.ndarray, scales_C: np.ndarray, codes_CB: np.ndarray, to_zero: bool) -> None:
    """Add what scales and codes say of whole chunks to `out_N`, or to zeros in its place."""
    for start in range(0, len(out_N), _AT_ONCE):
        out_CK = torch.from_numpy(out_N[start : start + _AT_ONCE]).view(-1, CHUNK)
        here = slice(start // CHUNK, start // CHUNK + len(out_CK))
        if to_zero:
            out_CK.zero_()
        scales = torch.from_numpy(scales_C[here]).view(torch.bfloat16)
        out_CK += entries(scales, torch.from_numpy(codes_CB[here]))


def round_off(x_CK: Tensor) -> tuple[Tensor, Tensor]:
    """Scales (C,) and codes (C, 128) of chunks on any device; what they do not say stays there.

    Args:
        x_CK: (C, 256), float32.
    """
    total = magnitude = x_CK.abs()
    while total.shape[1] > 1:  # in an order that compiled code can follow
        total = total[:, : total.shape[1] // 2] + total[:, total.shape[1] // 2 :]
    scale = total / (x_CK != 0).sum(1, keepdim=True).clamp_min(1)
    scale = torch.maximum(scale, magnitude.amax(1, keepdim=True) * LEAST_SHARE)
    told_C = (scale[:, 0].view(torch.int32) >> 16).to(torch.int16).view(torch.bfloat16)
    scale = told_C[:, None].float()
    size = torch.zeros_like(x_CK, dtype=torch.uint8)
    for cut in CUTS:
        size += (magnitude > scale * cut).view(torch.uint8)
    size = size.float()
    signed = torch.where(x_CK < 0, -size, size)
    low, high = (signed + MIDDLE).to(torch.uint8).split(CODE_BYTES, 1)
    x_CK.sub_(size.mul_(B).add_(A).mul_(signed).mul_(scale))
    return told_C, low | high << 4


def entries(scales_C: Tensor, codes_CB: Tensor) -> Tensor:
    """(C, 256): what scales and codes say, on their device."""
    signed = torch.cat([codes_CB & 15, codes_CB >> 4], 1).float().sub_(MIDDLE)
    return signed.abs().mul_(B).add_(A).mul_(signed).mul_(scales_C[:, None])
