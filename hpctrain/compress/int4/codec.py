"""4-bit (int4) quantization of float32 vectors, with one scale per chunk of 256 elements.

Each element is rounded to the nearest level:

    x ~ d (a + b |d|) * scale          d = -7 ... 7
    scale = the mean magnitude of the chunk's non-zero elements, but large enough for the
            highest level to reach the chunk's largest element

The levels are denser near zero, because most elements are small, and zero stays zero. Fewer bits
are not enough for AdamW: the rounding error of 2 bits inflates its second moment several times.

A message holds chunk after chunk: the scale (the upper 16 bits of a float32), then the codes d + 7.
The low 4 bits of the bytes hold a chunk's first half, and the high 4 bits its second. A short slice
is padded with zeros. An inf or NaN makes its entire chunk decode as inf or NaN.

Everything is local, works on any device, and never waits for a GPU.

Shapes: L slices of W elements, G summands for each, R = L G messages of B bytes, C chunks of K
elements, T thresholds.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4 import levels
from hpctrain.compress.int4.levels import CHUNK, CHUNK_BYTES, CODE_BYTES, SCALE_BYTES, A, B
from hpctrain.compress.int4.slices import Slices, find_runs
from hpctrain.transport.pinned_memory import upload

_HOST = torch.device("cpu")
_HOST_BLOCK_CHUNKS = 256
"""Chunks that the reference processes at a time on a CPU, so that they stay in its cache."""


class Feedback(NamedTuple):
    """The vector residual + factor * gradient, which a codec computes as it reads it."""

    residual_N: Tensor
    gradient_N: Tensor
    factor: float


class Codec(ABC):
    """Converts between the slices of a float32 vector and the messages of an all-reduce.

    Messages are the rows of a uint8 matrix on the vector's device. Both methods raise a ValueError
    before they change anything if the messages do not match the vector.
    """

    kernel = "torch"
    """The name of the implementation."""
    failure = ""
    """Why the fused kernels are not used, for the run's summary; empty if nothing has failed."""

    @abstractmethod
    def message_bytes(self, n: int) -> int:
        """Return the size in bytes of a message of n elements; always an even number."""

    @abstractmethod
    def encode(
        self,
        x_N: Tensor,
        slices: Slices,
        parts: Sequence[int],
        received_RB: Tensor,
        messages_LB: Tensor,
        feedback: Feedback | None = None,
    ) -> None:
        """Add messages to some slices, quantize the sums, and leave the errors in these slices.

        Args:
            x_N: The vector.
            slices: How it is cut.
            parts: The L ascending slices.
            received_RB: Equally many messages for each of them, in their order; R may be 0.
            messages_LB: Gets the quantized sums.
            feedback: Is read in place of `x_N`, and is not changed.
        """

    @abstractmethod
    def decode(
        self, messages_RB: Tensor, slices: Slices, out_N: Tensor, *, adds: bool = False
    ) -> None:
        """Overwrite each slice with its message, or add equally many messages to each."""

    def _check(self, x_N: Tensor, slices: Slices, *all_messages: Tensor) -> None:
        """Raise a ValueError unless a vector and its messages have the right layout."""
        if x_N.dtype != torch.float32 or x_N.shape != (slices.n,) or not x_N.is_contiguous():
            raise ValueError(
                f"quantization needs a contiguous float32 vector of {slices.n} elements; got "
                f"{x_N.dtype} of shape {tuple(x_N.shape)} with strides {x_N.stride()}"
            )
        n_bytes = self.message_bytes(slices.longest)
        for rows in all_messages:
            if rows.dtype != torch.uint8 or rows.shape[1] != n_bytes or not rows.is_contiguous():
                raise ValueError(
                    f"a message of {slices.longest} elements must be {n_bytes} contiguous bytes "
                    f"(uint8); got {rows.dtype} of shape {tuple(rows.shape)} with strides "
                    f"{rows.stride()}"
                )


class Int4Codec(Codec):
    """The 4-bit codec in torch operations: the fallback, and the reference for the kernels.

    Args:
        device: The device of the vectors.
        block_chunks: The chunks to process at a time. An element needs 30 bytes of temporaries.
    """

    def __init__(
        self, device: torch.device = _HOST, block_chunks: int = _HOST_BLOCK_CHUNKS
    ) -> None:
        self._block_chunks = block_chunks
        self._thresholds_T = upload(np.array(levels.THRESHOLDS, np.float32), device)
        if device.type == "cpu":
            self.kernel = "numpy"  # the name of every fallback in `numba_fallback.py`

    def message_bytes(self, n: int) -> int:
        return math.ceil(n / CHUNK) * CHUNK_BYTES

    def encode(
        self,
        x_N: Tensor,
        slices: Slices,
        parts: Sequence[int],
        received_RB: Tensor,
        messages_LB: Tensor,
        feedback: Feedback | None = None,
    ) -> None:
        self._check(x_N, slices, received_RB, messages_LB)
        runs = find_runs(slices, tuple(parts))
        for columns, in_message in self._iter_blocks(slices, max(len(parts), len(received_RB))):
            sums_LW = x_N.new_zeros(len(parts), columns.stop - columns.start)
            copies = []
            for run in runs:
                own = run.view(x_N)[:, columns]
                padded = sums_LW[run.rows, : own.shape[1]]
                copies.append((own, padded))
                if feedback:
                    residual = run.view(feedback.residual_N)[:, columns]
                    gradient = run.view(feedback.gradient_N)[:, columns]
                    torch.add(residual, gradient, alpha=feedback.factor, out=padded)
                else:
                    padded.copy_(own)
            if len(received_RB):
                _add_summands(sums_LW, _dequantize(received_RB[:, in_message]))
            chunks_CB = _quantize(sums_LW.view(-1, CHUNK), self._thresholds_T)
            messages_LB[:, in_message] = chunks_CB.view(len(parts), -1)
            for own, padded in copies:
                own.copy_(padded)

    def decode(
        self, messages_RB: Tensor, slices: Slices, out_N: Tensor, *, adds: bool = False
    ) -> None:
        self._check(out_N, slices, messages_RB)
        if not adds and out_N.is_cpu:
            out_N.zero_()  # the kernels add to zero, which turns -0.0 into 0.0
            adds = True
        for columns, in_message in self._iter_blocks(slices, len(messages_RB)):
            _write_slices(_dequantize(messages_RB[:, in_message]), slices, out_N, columns, adds)

    def _iter_blocks(self, slices: Slices, n_rows: int) -> Iterator[tuple[slice, slice]]:
        """Yield the elements and the bytes of each block, which has some chunks of every row."""
        if not n_rows:
            return
        n_chunks = math.ceil(slices.longest / CHUNK)
        step = math.ceil(self._block_chunks / n_rows)
        for start in range(0, n_chunks, step):
            stop = min(start + step, n_chunks)
            yield slice(start * CHUNK, stop * CHUNK), slice(start * CHUNK_BYTES, stop * CHUNK_BYTES)


class Bfloat16Codec(Codec):
    """The codec that rounds each element to bfloat16. It does not write a message's padding."""

    dtype = torch.bfloat16

    def message_bytes(self, n: int) -> int:
        return self.dtype.itemsize * n

    def encode(
        self,
        x_N: Tensor,
        slices: Slices,
        parts: Sequence[int],
        received_RB: Tensor,
        messages_LB: Tensor,
        feedback: Feedback | None = None,
    ) -> None:
        self._check(x_N, slices, received_RB, messages_LB)
        for run in find_runs(slices, tuple(parts)):
            sums = run.view(x_N)
            if feedback:
                residual = run.view(feedback.residual_N)
                torch.add(residual, run.view(feedback.gradient_N), alpha=feedback.factor, out=sums)
            if len(received_RB):
                summands_LGW = received_RB.view(self.dtype).unflatten(0, (len(parts), -1))
                _add_summands(sums, summands_LGW[run.rows, :, : run.length].flatten(0, 1))
            sums.sub_(messages_LB.view(self.dtype)[run.rows, : run.length].copy_(sums))

    def decode(
        self, messages_RB: Tensor, slices: Slices, out_N: Tensor, *, adds: bool = False
    ) -> None:
        self._check(out_N, slices, messages_RB)
        _write_slices(messages_RB.view(self.dtype), slices, out_N, slice(None), adds)


def _add_summands(sums_LW: Tensor, summands_RW: Tensor) -> None:
    """Add equally many consecutive rows to each row of `sums_LW`."""
    summands_LGW = summands_RW.unflatten(0, (len(sums_LW), -1))
    if sums_LW.is_cpu:
        for summand_LW in summands_LGW.unbind(1):  # in the order of the fused kernels
            sums_LW += summand_LW
    else:
        sums_LW += summands_LGW.sum(1, dtype=torch.float32)  # one launch for any number of ranks


def _write_slices(
    values_RW: Tensor, slices: Slices, out_N: Tensor, columns: slice, adds: bool
) -> None:
    """Write decoded messages to some columns of all slices, as `Codec.decode` describes."""
    values_LGW = values_RW.unflatten(0, (slices.n_slices, -1))
    for run in find_runs(slices, tuple(range(slices.n_slices))):
        own = run.view(out_N)[:, columns]
        values = values_LGW[run.rows, :, : own.shape[1]].flatten(0, 1)
        if adds:
            _add_summands(own, values)
        else:
            own.copy_(values)


def _quantize(x_CK: Tensor, thresholds_T: Tensor) -> Tensor:
    """Return the (C, 130) bytes of C chunks, and overwrite the chunks with their rounding error."""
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
    return torch.cat([scales_C[:, None].view(torch.uint8), low | (high << 4)], 1)


def _dequantize(messages_RB: Tensor) -> Tensor:
    """Return the (R, W) float32 values of messages."""
    scales, codes = messages_RB.unflatten(1, (-1, CHUNK_BYTES)).split([SCALE_BYTES, CODE_BYTES], 2)
    signed = torch.cat([codes & 15, codes >> 4], 2).float().sub_(levels.ZERO_CODE)
    return signed.abs().mul_(B).add_(A).mul_(signed).mul_(scales.view(torch.bfloat16)).flatten(1)
