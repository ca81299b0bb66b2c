"""The 4-bit codec in three fused Triton kernels, and the check that precedes their use.

Triton is imported at the first launch, so nothing else in hpctrain needs it.
"""

from __future__ import annotations

import importlib
import math

import torch
from torch import Tensor

from hpctrain.compress.int4.device_codec import DeviceCodec, Int4DeviceCodec
from hpctrain.compress.int4.levels import CHUNK, CODE_BYTES, SCALE_BYTES
from hpctrain.exchange.int4_allreduce import warn_of_unused_kernels
from hpctrain.transport.communicator import Communicator

CHUNKS_PER_PROGRAM = 4
COMPILER_OPTIONS = {"num_warps": 1, "enable_fp_fusion": False}
"""With one warp, a chunk is reduced without barriers. Fusing multiply-adds is turned off, because
they would round differently from the torch code.
"""
_CHUNK_BYTES = SCALE_BYTES + CODE_BYTES


class FusedInt4Codec:
    """Implements `DeviceCodec` with one launch per method, on the current GPU and stream."""

    kernel = "triton"

    def encode(
        self, residual_PN: Tensor, gradient_PN: Tensor, factor: float, own: int, error_PN: Tensor
    ) -> Tensor:
        n_slices, n = error_PN.shape
        messages_PB = error_PN.new_empty(n_slices, n // CHUNK * _CHUNK_BYTES, dtype=torch.uint8)
        launch(
            "encode",
            messages_PB.shape,
            residual_PN,
            gradient_PN,
            factor,
            own,
            error_PN,
            messages_PB,
        )
        return messages_PB

    def encode_sum(self, received_PB: Tensor, own: int, error_N: Tensor) -> Tensor:
        n_received, n_bytes = received_PB.shape
        sum_1B = received_PB.new_empty(1, n_bytes)
        # The kernel reads this rank's summand from `error_N`, and writes the rounding error there.
        launch("encode_sum", sum_1B.shape, received_PB, n_received, own, error_N, error_N, sum_1B)
        return sum_1B

    def decode(self, messages_MB: Tensor, out_L: Tensor) -> None:
        launch("decode", messages_MB.shape, messages_MB, out_L, len(out_L))


def launch(name: str, shape: torch.Size, *arguments: Tensor | float) -> None:
    """Launch a kernel of `codec_triton.py` over messages of `shape`, (rows, bytes). Local.

    Each tensor argument is contiguous, and is either read once or written once.
    """
    kernel = getattr(importlib.import_module("hpctrain.research.exchange.codec_triton"), name)
    n_rows, row_bytes = shape
    n_chunks = row_bytes // _CHUNK_BYTES
    grid = (math.ceil(n_chunks / CHUNKS_PER_PROGRAM), n_rows)
    kernel[grid](*arguments, n_chunks, ROWS=CHUNKS_PER_PROGRAM, **COMPILER_OPTIONS)


def choose_fused_or_torch(comm: Communicator, device: torch.device) -> DeviceCodec:
    """Return the fused codec if it works on all ranks, else warn and return torch's. Collective."""
    problems = comm.allgather_json(find_kernel_problem(device))
    failed = [rank for rank, problem in enumerate(problems) if problem]
    if not failed:
        return FusedInt4Codec()
    where = f"{len(failed)} of {comm.size} ranks, first on {comm.topology.hosts[failed[0]]}"
    warn_of_unused_kernels(comm, f"the kernels failed on {where} ({problems[failed[0]]})")
    return Int4DeviceCodec(device)


def find_kernel_problem(device: torch.device) -> str:
    """Compare each kernel with the torch code; describe the first problem, or return "". Local.

    This compiles the kernels and waits for `device`, which must be the current GPU.
    """
    expected = _run_on_sample(Int4DeviceCodec(device), device)
    try:
        actual = _run_on_sample(FusedInt4Codec(), device)
    except Exception as error:  # a missing or broken compiler may raise any type
        last_line = str(error).strip().rpartition("\n")[2]
        return f"{type(error).__name__}: {last_line}"
    for name, values in expected.items():
        if not torch.allclose(actual[name], values, rtol=0.0, atol=0.0, equal_nan=True):
            return f"the result of {name} differs from that of the torch code"
    return ""


def _run_on_sample(codec: DeviceCodec, device: torch.device) -> dict[str, Tensor]:
    """Return the outputs of each codec method for a fixed sample, as one host vector per method.

    Messages are decoded by the torch code, because the bits of a NaN may differ.
    """
    reference = Int4DeviceCodec(device)

    def read(messages_MB: Tensor, errors: Tensor) -> Tensor:
        values = errors.new_empty(errors.numel())
        reference.decode(messages_MB, values)
        return torch.cat([values, errors.view(-1)]).cpu()

    residual_PN, gradient_PN = _make_sample().to(device)
    error_PN = torch.zeros_like(residual_PN)
    factor = 0.25
    own = 1  # the middle one of the three slices
    messages_PB = codec.encode(residual_PN, gradient_PN, factor, own, error_PN)
    results = {"encode": read(messages_PB, error_PN)}
    results["encode_sum"] = read(codec.encode_sum(messages_PB, own, error_PN[own]), error_PN[own])
    out_L = torch.ones_like(error_PN).view(-1)
    unaligned_L = out_L[1 : -CHUNK - 7]  # the values around it must stay unchanged
    codec.decode(messages_PB, unaligned_L)
    return results | {"decode": out_L.cpu()}


def _make_sample() -> Tensor:
    """Return (2, 3, N) residuals and gradients with many magnitudes, zeros, inf and NaN.

    Each element is zero in the first or the last slice, so the order of a sum does not matter.
    """
    n_chunks = 4 * CHUNKS_PER_PROGRAM + 1  # the last program is only partly filled
    sample = torch.empty(2, 3, n_chunks, CHUNK, dtype=torch.float32, device="cpu")
    sample.normal_(generator=torch.Generator().manual_seed(0))
    sample *= torch.logspace(-12, 6, n_chunks, dtype=torch.float32, device="cpu")[:, None]
    sample[:, 0, :, ::2] = 0.0
    sample[:, 2, :, 1::2] = 0.0
    # Chunk 1 is all zeros. In each of the next four, one gradient element is extreme.
    sample[:, :, 1] = 0.0
    for chunk, value in enumerate((1e4, math.inf, -math.inf, math.nan), start=2):
        sample[1, 0, chunk, 5] = value
    return sample.flatten(2)
