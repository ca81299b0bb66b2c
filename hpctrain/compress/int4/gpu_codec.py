"""The 4-bit codec for vectors on a GPU without NCCL, whose messages travel through the host."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4.codec import THRESHOLDS_T, Int4Codec, dequantize_chunks, quantize_chunks
from hpctrain.compress.int4.levels import CHUNK

_BLOCK_CHUNKS = 1 << 15
"""Chunks that are processed at a time, which bounds the temporaries."""


class GpuInt4Codec(Int4Codec):
    """Encodes and decodes on the vector's device, so that only messages reach the host."""

    kernel = "torch"

    def encode(self, x_N: Tensor, message: np.ndarray) -> None:
        for block, scales_C, codes_CB in self._iter_blocks(x_N, message):
            padded = block.new_zeros(len(scales_C) * CHUNK)
            padded[: len(block)] = block
            scales, codes = quantize_chunks(padded.view(-1, CHUNK), THRESHOLDS_T.to(block.device))
            block.copy_(padded[: len(block)])
            scales_C.copy_(scales)
            codes_CB.copy_(codes)

    def decode_and_add(
        self, message: np.ndarray, out_N: Tensor, *, overwrite: bool = False
    ) -> None:
        for block, scales_C, codes_CB in self._iter_blocks(out_N, message):
            decoded = dequantize_chunks(scales_C.to(block.device), codes_CB.to(block.device))
            values = decoded.view(-1)[: len(block)]
            if overwrite:
                block.copy_(values)
            else:
                block.add_(values)

    def _iter_blocks(
        self, vector_N: Tensor, message: np.ndarray
    ) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield each block of a vector with its scales and codes in the host message."""
        scales_C, codes_CB = map(torch.from_numpy, self._split_scales_and_codes(message))
        for first in range(0, len(scales_C), _BLOCK_CHUNKS):
            rows = slice(first, first + _BLOCK_CHUNKS)
            block = vector_N[rows.start * CHUNK : rows.stop * CHUNK]
            yield block, scales_C[rows].view(torch.bfloat16), codes_CB[rows]
