"""The 4-bit codec in fused kernels, and the choice between them and the reference.

The numba kernels give the bits of the reference. So do the Triton kernels, except that a GPU's
reference may round a product or a sum of several messages differently.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress import triton_launch
from hpctrain.compress.int4.codec import Codec, Feedback, Int4Codec
from hpctrain.compress.int4.levels import CHUNK
from hpctrain.compress.int4.slices import Slices
from hpctrain.compress.kernel_threads import map_over_ranges
from hpctrain.compress.numba_fallback import INT4, Kernel, choose_numba_or_numpy
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import upload

TRITON_CONSTANTS = {"ROWS": 4, "num_warps": 1}
"""A program has four chunks. With one warp, it reduces them without barriers."""
_MAX_BLOCK_CHUNKS = 1 << 16
"""Chunks that the reference processes at a time on a GPU. Their temporaries take about 0.5 GB."""


def choose_int4_codec(
    comm: Communicator,
    device: torch.device,
    n: int,
    kernel: Kernel = "auto",
    gpu_kernel: Literal["auto", "torch", "triton"] = "auto",
    *,
    min_blocks: int = 64,
) -> Codec:
    """Return the fastest 4-bit codec that works. Collective on GPUs, and local on CPUs.

    Args:
        comm: The ranks, which all use Triton or all do not.
        device: The device of the vectors.
        n: The number of elements in all vectors together.
        kernel: The configured implementation for a CPU.
        gpu_kernel: That for a GPU.
        min_blocks: The reference on a GPU processes at most n / min_blocks elements at a time.
    """
    if device.type == "cpu":
        uses_numba = kernel != "numpy" and choose_numba_or_numpy(INT4, n) == "numba"
        return NumbaInt4Codec() if uses_numba else Int4Codec()
    block_chunks = min(n // (min_blocks * CHUNK) + 1, _MAX_BLOCK_CHUNKS)
    reference = Int4Codec(device, block_chunks)
    if gpu_kernel == "torch":
        return reference
    reference.failure = triton_launch.find_kernel_failure(comm, partial(compare_kernels, device))
    return reference if reference.failure else TritonInt4Codec(device)


class NumbaInt4Codec(Int4Codec):
    """The 4-bit codec in numba kernels, which pass over memory once and use the rank's cores."""

    def __init__(self) -> None:
        from hpctrain.compress.int4 import codec_numba

        self.kernel = "numba"
        self._kernels = codec_numba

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
        residual_N, gradient_N, factor = feedback or (x_N, x_N[:0], 0.0)
        vectors = residual_N.numpy(), gradient_N.numpy(), factor, x_N.numpy()
        messages = received_RB.numpy().ravel(), messages_LB.numpy().ravel()
        cut = _describe_cut(slices)
        parts_L = np.array(parts, np.int64)
        encode = partial(self._kernels.encode_sum, *vectors, cut, parts_L, *messages)
        if parts and slices.n:
            map_over_ranges(encode, len(parts) * cut[-1], CHUNK)

    def decode(
        self, messages_RB: Tensor, slices: Slices, out_N: Tensor, *, adds: bool = False
    ) -> None:
        self._check(out_N, slices, messages_RB)
        messages = messages_RB.numpy().ravel()
        cut = _describe_cut(slices)
        decode = partial(self._kernels.decode, messages, cut, slices.n_slices, out_N.numpy(), adds)
        if slices.n:
            map_over_ranges(decode, slices.n_slices * cut[-1], CHUNK)


class TritonInt4Codec(Int4Codec):
    """The 4-bit codec with one launch for each call, on the current stream of `device`."""

    def __init__(self, device: torch.device) -> None:
        self.kernel = "triton"
        self._device = device
        self._uploaded_parts: dict[tuple[int, ...], Tensor] = {}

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
        if not parts:
            return
        # A launch's traffic is counted by its arguments, so they end where the slices do.
        used = slice(slices.start(parts[0]), slices.start(parts[-1] + 1))
        residual_N, gradient_N, factor = feedback or (x_N, x_N[:0], 0.0)
        vectors = residual_N[used], gradient_N[used], x_N[used]
        terms = int(feedback is not None), float(factor), used.start
        messages = received_RB, len(received_RB) // len(parts), messages_LB
        self._launch("encode", slices, len(parts), *vectors, *terms, self._upload(parts), *messages)

    def decode(
        self, messages_RB: Tensor, slices: Slices, out_N: Tensor, *, adds: bool = False
    ) -> None:
        self._check(out_N, slices, messages_RB)
        n_summands = len(messages_RB) // slices.n_slices
        self._launch("decode", slices, slices.n_slices, messages_RB, n_summands, out_N, int(adds))

    def _upload(self, parts: Sequence[int]) -> Tensor:
        """Return the (L,) indices of slices on the GPU, where they stay for later steps."""
        key = tuple(parts)
        if key not in self._uploaded_parts:
            self._uploaded_parts[key] = upload(np.array(key, np.int64), self._device)
        return self._uploaded_parts[key]

    def _launch(self, name: str, slices: Slices, n_rows: int, *arguments: Tensor | float) -> None:
        """Launch a kernel of `codec_triton.py` over the chunks of `n_rows` slices."""
        cut = _describe_cut(slices)
        grid = math.ceil(cut[-1] / TRITON_CONSTANTS["ROWS"]), n_rows
        kernel = f"int4.codec_triton.{name}"
        if slices.n:
            triton_launch.launch(kernel, grid, *arguments, slices.n, *cut, **TRITON_CONSTANTS)


def _describe_cut(slices: Slices) -> tuple[int, int, int]:
    """Return the slices' width, the number of longer ones, and the chunks of a message."""
    return slices.width, slices.n_longer, math.ceil(slices.longest / CHUNK)


def compare_kernels(device: torch.device) -> str:
    """Compare Triton's kernels with the reference; describe the first difference or return "".

    This compiles the kernels and waits for `device`. Local.
    """
    expected = _run_on_sample(Int4Codec(device), device)
    actual = _run_on_sample(TritonInt4Codec(device), device)
    for name, values in expected.items():
        if not torch.allclose(actual[name], values, rtol=0.0, atol=0.0, equal_nan=True):
            return f"the result of {name} differs from that of the torch code"
    return ""


def _run_on_sample(codec: Codec, device: torch.device) -> dict[str, Tensor]:
    """Return the outputs of an all-reduce's steps for a fixed sample, as vectors on the host.

    Messages are decoded by the reference, because the bits of a NaN may differ.
    """
    residual_N, gradient_N = _make_sample().to(device)
    feedback = Feedback(residual_N, gradient_N, 0.25)
    slices = Slices.of_equal_length(len(residual_N), 3)
    error_N = residual_N.clone()
    messages_MB = error_N.new_zeros(3, codec.message_bytes(slices.longest), dtype=torch.uint8)
    codec.encode(error_N, slices, [0, 2], messages_MB[:0], messages_MB[:2], feedback)
    codec.encode(error_N, slices, [1], messages_MB[:2], messages_MB[2:])
    sent_N = torch.empty_like(error_N)
    Int4Codec(device).decode(messages_MB, slices, sent_N)

    outputs = torch.ones(2, slices.n + CHUNK, dtype=torch.float32, device=device)
    written_N, added_N = outputs[:, 1 : 1 + slices.n]  # the values around them must stay
    codec.decode(messages_MB, slices, written_N)
    codec.decode(messages_MB, slices, added_N, adds=True)
    return {"encode": torch.cat([sent_N, error_N]).cpu(), "decode": outputs.cpu()}


def _make_sample() -> Tensor:
    """Return (2, N) residuals and gradients with many magnitudes, zeros, inf and NaN.

    Each element is zero in the first or the last slice, so the order of a sum does not matter.
    """
    n_chunks = 4 * TRITON_CONSTANTS["ROWS"] + 1  # the last program is only partly filled
    sample = torch.empty(2, 3, n_chunks, CHUNK, dtype=torch.float32, device="cpu")
    sample.normal_(generator=torch.Generator().manual_seed(0))
    sample *= torch.logspace(-12, 6, n_chunks, dtype=torch.float32, device="cpu")[:, None]
    sample[:, 0, :, ::2] = 0.0
    sample[:, 2, :, 1::2] = 0.0
    # Chunk 1 is all zeros. In each of the next four, one gradient element is extreme.
    sample[:, :, 1] = 0.0
    for chunk, value in enumerate((1e4, math.inf, -math.inf, math.nan), start=2):
        sample[1, 0, chunk, 5] = value
    return sample.flatten(1)[:, :-1]  # the last of three slices is shorter
