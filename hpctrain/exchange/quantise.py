"""Quantised exchange: every entry of the gradient crosses the network as 1 to 8 bits.

Per step, with g_r the gradient of rank r, already divided by the global batch:

    a_r  <- g_r + e_r                      e_r: this rank's residual
    sent <- read(write(a_r))               signs or levels, see compress/quantiser
    e_r  <- a_r - sent
    g    <- sum over ranks of sent         added in rank order: bitwise equal on all ranks

Parameters of one dimension or of less than a chunk are dense, summed in one buffer. One rank alone
sends nothing and loses nothing: g is a_r, e_r is 0. `feedback = false` leaves e out.

Error feedback is on the sum over ranks, and every factor in it is 1: sum of e_r + g = sum of g_r +
sum of the e_r before. Residuals are in units of the gradient: the lr of the step that sends them
multiplies them.

Source: "sign": EF-signSGD, Karimireddy, Rebjock, Stich, Jaggi 2019 (arXiv 1901.09847, Algorithm 1),
without the lr inside the residual; chunks instead of layers have a scale. "qsgd": Alistarh et al.
2017 (arXiv 1610.02132, section 3), which has no feedback; with it the levels take their best scale
instead of the unbiased one. The random numbers of a step follow from rank and step alone, so the
step count is all that a resumed run needs of the generators.

Cost per step and rank, on rings: (P-1) chunks (4 + chunk bits / 8) + 2(P-1)/P * 4 (2 + dense
entries) bytes: less than dense as long as P < 64 / bits, about (signs up to 60 ranks, 4 bits up to
15). Every rank reads P messages. In the other known form each rank sums one slice, quantises the
sum again and passes it on: 2(P-1)/P messages whatever P, fewer from 3 ranks on, for a second
rounding and a second round trip; this method is here for comparison, and has one form only.
Extra memory: 3 floats per quantised entry (residual, accumulator, sum), and P + 1 messages.
Everything is done in `finish` and `apply`, nothing during backward, on the host: on a GPU the
gradient is copied to the host and back. The model is float32.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.compress.quantiser import Quantiser
from hpctrain.exchange.compressed_base import (
    HEADER,
    CompressedExchange,
    Parts,
)
from hpctrain.models import vector_ops
from hpctrain.models.flat import FlatModel, all_finite
from hpctrain.state import Counter, State
from hpctrain.transport.communicator import Communicator, Handle

if TYPE_CHECKING:
    from hpctrain.exchange.config import Quantise


class QuantiseExchange(CompressedExchange):
    """Runs the quantised exchange of one float32 model, over a communicator of its own."""

    def __init__(self, config: Quantise, flat: FlatModel, comm: Communicator) -> None:
        self.bucket_names = ["dense parameters", "quantised parameters"]
        super().__init__(config.kind, flat, comm)
        self._config = config
        coarse = [len(s) > 1 and s.numel() >= config.chunk for s in flat.shapes]
        pairs = list(zip(flat.slices, coarse, strict=True))
        self._dense = Parts(where for where, quantised in pairs if not quantised)
        self._coarse = Parts(where for where, quantised in pairs if quantised)
        self._place_of: dict[int, slice] = {}
        """Where the quantised parameters lie among themselves."""
        at = 0
        for position, (where, quantised) in enumerate(pairs):
            if quantised:
                self._place_of[position] = slice(at, at + where.stop - where.start)
                at = self._place_of[position].stop
        self._quantiser = Quantiser(
            self._coarse.n, config.scheme, config.bits, config.chunk, not config.feedback
        )
        padded = self._quantiser.padded
        self._first = torch.zeros(HEADER + self._dense.n, device="cpu")
        self._acc, self._total = (torch.zeros(padded, device="cpu") for _ in range(2))
        self._residual = torch.zeros(padded if config.feedback else 0, device="cpu")
        self._message = np.zeros(self._quantiser.message_bytes, np.uint8)
        self._messages = np.zeros((comm.size, len(self._message)), np.uint8)
        self.algorithm = (
            f"{config.scheme}, {config.bits}-bit for {self._coarse.n:,} entries, "
            f"{self._dense.n:,} entries dense; all-gather, sum in rank order"
        )

    def finish(self) -> bool:
        """Collective. Send, receive and add up; the residual stays as it is until `apply`."""
        self._flat.adopt_gradients()
        self._coarse.gather(self._flat.grads_P, self._acc)
        self._dense.gather(self._flat.grads_P, self._first[HEADER:])
        if self._config.feedback:
            self._acc += self._residual
        finite = all_finite(self._acc)
        self._first[0] = float(not finite)
        self._first[1] = vector_ops.dot(self._residual, self._residual)
        if finite and self._comm.size > 1:
            random = np.random.default_rng((self._comm.rank, self._steps))
            self._quantiser.write(self._acc.numpy(), self._message, random)
        handles: list[Handle] = [
            self._comm.iallreduce(self._first.numpy()),
            self._comm.iallgather(self._message, self._messages),
        ]
        for self.current, handle in enumerate(handles):
            handle.wait()
        self.current = -1
        # What decides is equal on all ranks: a sum over them, and what all of them received.
        if not self._take_header(self._first):
            return False
        total_N, acc_N = self._total.numpy(), self._acc.numpy()
        if self._comm.size > 1:
            return self._quantiser.add_up(self._messages, total_N, self._comm.rank, acc_N)
        total_N[:] = acc_N
        acc_N[:] = 0.0
        return True

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Local. Fill in the gradient and take over the residual, or leave it as it was.

        Without `keep` the flat gradient holds no sum afterwards.
        """
        if not keep:
            return unreached
        self._coarse.scatter(self._total, self._flat.grads_P)
        self._dense.scatter(self._first[HEADER:], self._flat.grads_P)
        if self._config.feedback:
            self._acc, self._residual = self._residual, self._acc
            for where in (self._place_of[p] for p in unreached if p in self._place_of):
                self._residual[where] = self._acc[where]
        self._steps += 1
        return unreached

    def state(self) -> State:
        """Residuals per rank, conserved in sum when the ranks change in number; steps."""
        counters: dict[str, Counter] = {"steps": self._steps}
        if not self._config.feedback:
            return State(counters=counters)
        residual = self._waiting(self._residual[: self._coarse.n], self._coarse)
        return State({"residual": residual}, counters)
