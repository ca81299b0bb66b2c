"""Quantized exchange: all-gathers the gradient in 1 to 8 bits per element (signSGD or QSGD).

With g_r the gradient of rank r, already divided by the global batch size, each step computes:

    a_r  <- g_r + e_r                      e_r: this rank's residual
    sent <- decode(encode(a_r))            signs or levels, see research/exchange/quantizer.py
    e_r  <- a_r - sent
    g    <- sum over ranks of sent         added in rank order: bitwise identical on all ranks

1-D parameters and those smaller than a chunk are all-reduced densely in one buffer. A single rank
does not quantize: g is a_r, and e_r is 0. `feedback = false` omits e.

Error feedback conserves the sum over ranks without any scaling: sum of e_r + g = sum of g_r + sum
of the previous e_r. Residuals are in units of the gradient, so they are multiplied by the learning
rate of the step that sends them.

Source: "sign" is EF-signSGD, Karimireddy, Rebjock, Stich, Jaggi 2019 (arXiv 1901.09847, Algorithm
1), without the learning rate inside the residual, and with a scale per chunk instead of per layer.
"qsgd" is from Alistarh et al. 2017 (arXiv 1610.02132, section 3), which has no error feedback; with
feedback, the levels use the least-squares scale instead of the unbiased one. The RNG is seeded from
the rank, the step and the run's seed.

Cost per step and rank, on rings: (P-1) chunks (4 + chunk bits / 8) + 2(P-1)/P * 4 (2 + dense
elements) bytes. That is less than a dense all-reduce while P is below about 64 / bits (signs up to
60 ranks, 4 bits up to 15). Every rank decodes P messages. The alternative is a reduce-scatter and
an all-gather with a second quantization and round trip: 2(P-1)/P messages for any P, which is fewer
from 3 ranks on. This method exists for comparison and does not implement that. Extra memory: 3
floats per quantized element (residual, accumulator, sum), and P + 1 messages. All work happens on
the host in `finish` and `apply`, none during backward; a GPU gradient is copied to the host and
back. The model must be float32.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.exchange.compressed_base import (
    HEADER,
    NON_FINITE_SLOT,
    RESIDUAL_SQ_SLOT,
    CompressedExchange,
    VectorSegmentPacker,
)
from hpctrain.params import vector_ops
from hpctrain.params.flat import FlatModel, all_finite
from hpctrain.research.exchange.quantizer import Quantizer
from hpctrain.state import Counter, State
from hpctrain.transport.communicator import AsyncOpHandle, Communicator

if TYPE_CHECKING:
    from hpctrain.exchange.config import Quantize


class QuantizeExchange(CompressedExchange):
    """Sums gradients across ranks by all-gathering them in sign or QSGD quantization.

    The model must be float32. It communicates on a duplicate of the communicator.
    """

    def __init__(
        self, config: Quantize, flat: FlatModel, comm: Communicator, seed: int = 0
    ) -> None:
        self._seed = seed
        self.bucket_names = ["dense parameters", "quantized parameters"]
        super().__init__(config.kind, flat, comm)
        self._config = config
        is_quantized = [len(s) > 1 and s.numel() >= config.chunk for s in flat.shapes]
        pairs = list(zip(flat.slices, is_quantized, strict=True))
        self._dense = VectorSegmentPacker(region for region, quantized in pairs if not quantized)
        self._quantized = VectorSegmentPacker(region for region, quantized in pairs if quantized)
        self._packed_slices: dict[int, slice] = {}
        """The slice of each quantized parameter in the packed buffer, by parameter index."""
        offset = 0
        for position, (region, quantized) in enumerate(pairs):
            if quantized:
                self._packed_slices[position] = slice(offset, offset + region.stop - region.start)
                offset = self._packed_slices[position].stop
        n = self._quantized.n
        # Error feedback needs the least-squares scale, or the residual could grow without bound.
        unbiased = not config.feedback
        self._quantizer = Quantizer(n, config.scheme, config.bits, config.chunk, unbiased)
        padded = self._quantizer.padded_length
        self._acc = torch.zeros(padded, dtype=torch.float32, device="cpu")
        self._total = torch.zeros_like(self._acc)
        self._residual = self._acc.new_zeros(padded if config.feedback else 0)
        self._dense_buffer = self._acc.new_zeros(HEADER + self._dense.n)
        self._message = np.zeros(self._quantizer.message_bytes, np.uint8)
        self._messages = np.zeros((comm.size, len(self._message)), np.uint8)
        self.algorithm = (
            f"{config.scheme}, {config.bits}-bit for {self._quantized.n:,} elements, "
            f"{self._dense.n:,} elements uncompressed; all-gather, sum in rank order"
        )

    def finish(self) -> bool:
        """Quantize, all-gather and sum the gradients; return True if finite. Collective.

        The residual does not change until `apply`.
        """
        self._flat.adopt_gradients()
        self._quantized.pack(self._flat.grads_P, self._acc)
        self._dense.pack(self._flat.grads_P, self._dense_buffer[HEADER:])
        if self._config.feedback:
            self._acc += self._residual
        finite = all_finite(self._acc)
        self._dense_buffer[NON_FINITE_SLOT] = float(not finite)
        self._dense_buffer[RESIDUAL_SQ_SLOT] = vector_ops.dot(self._residual, self._residual)
        if finite and self._comm.size > 1:
            rng = np.random.default_rng((self._comm.rank, self._steps, self._seed))
            self._quantizer.encode(self._acc.numpy(), self._message, rng)
        handles: list[AsyncOpHandle] = [
            self._comm.iallreduce(self._dense_buffer.numpy()),
            self._comm.iallgather(self._message, self._messages),
        ]
        for index, handle in enumerate(handles):
            self.awaited_bucket_index = index
            handle.wait()
        self.awaited_bucket_index = -1
        # All ranks take the same branch: they read the same header and the same messages.
        if not self._read_finite_flag_and_norm(self._dense_buffer):
            return False
        total_N = self._total.numpy()
        acc_N = self._acc.numpy()
        if self._comm.size > 1:
            return self._quantizer.decode_and_sum(self._messages, total_N, self._comm.rank, acc_N)
        total_N[:] = acc_N
        acc_N[:] = 0.0
        return True

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Write the summed gradient to the model, and keep the quantization error. Local.

        The error (the residual) is added to the next step's gradient.

        Without `keep`, the residual is unchanged, and the flat gradient does not hold the sum.
        """
        if not keep:
            return unreached
        self._quantized.unpack(self._total, self._flat.grads_P)
        self._dense.unpack(self._dense_buffer[HEADER:], self._flat.grads_P)
        if self._config.feedback:
            # `finish` has left the rounding error in the accumulator, which becomes the residual.
            self._acc, self._residual = self._residual, self._acc
            for position in unreached:  # unused parameters keep their previous residual
                if position in self._packed_slices:
                    region = self._packed_slices[position]
                    self._residual[region] = self._acc[region]
        self._steps += 1
        return unreached

    def state(self) -> State:
        """Return this rank's error-feedback residual and the step count for a checkpoint.

        The sum of the residuals is conserved on a resume with another world size.
        """
        counters: dict[str, Counter] = {"steps": self._steps}
        if not self._config.feedback:
            return State(counters=counters)
        residual = self._residual_checkpoint(self._residual[: self._quantized.n], self._quantized)
        return State({"residual": residual}, counters)
