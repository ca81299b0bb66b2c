"""Quantized all-reduce: a reduce-scatter followed by an all-gather, both in 4 or 16 bits.

Each rank owns one slice of the vector:

    S <- its own slice, unrounded, + the other ranks' quantized slices, in rank order
    S is quantized and sent to all ranks

All ranks end with bitwise identical results, and an inf or NaN on any rank reaches all. Each sends
2 (M-1)/M times the quantized vector. If the ranks are divided into groups, a slice is first summed
at one rank of each group (its leader), which quantizes that sum (`transport/multi_leader/`). The
all-gather only forwards messages.

Shapes: M ranks and slices, L slices that a rank encodes for a hop, R messages of B bytes.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from hpctrain.compress.int4.codec import Codec, Feedback
from hpctrain.compress.int4.slices import Slices
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.multi_leader.slice_routers import MailboxHop, Router, TensorTask
from hpctrain.transport.routes import RouteOf, reduce_along


@dataclass(frozen=True)
class QuantizedAllreduce:
    """Sums float32 vectors on any device. All methods are collective.

    Those that return a generator yield the handles to wait on.
    """

    router: Router
    codec: Codec

    def allreduce(self, x_N: Tensor) -> None:
        """Sum a vector in place, without error feedback."""
        _wait_for(self._sum_in_place(x_N, self.router.allreduce))

    def reduce_scatter(self, x_N: Tensor) -> None:
        """Do the work of `sum_own_slice`, and wait for it."""
        _wait_for(self.sum_own_slice(x_N))

    def all_gather(self, x_N: Tensor) -> None:
        """Overwrite every slice of a vector with its owner's quantized values."""
        _wait_for(self._sum_in_place(x_N, self.router.all_gather))

    def sum_own_slice(self, x_N: Tensor) -> Generator[AsyncOpHandle, None, slice]:
        """Overwrite this rank's slice with its unrounded sum, and return where that slice is.

        The other slices are left with their rounding errors.
        """
        slices = Slices.of_equal_length(len(x_N), self.router.size)
        own = slices.locate(self.router.rank)
        if self.router.size > 1:
            received_RB = yield from self.sum_into_messages(x_N, route=self.router.reduce_scatter)
            padded = Slices(own.stop - own.start, 1, slices.longest)
            self.codec.decode(received_RB, padded, x_N[own], adds=True)
        return own

    def sum_into_messages(
        self,
        x_N: Tensor,
        feedback: Feedback | None = None,
        mailbox_RB: Tensor | None = None,
        route: RouteOf[MailboxHop] | None = None,
    ) -> TensorTask:
        """Return the (M, B) quantized sums of all slices, and leave this rank's errors in `x_N`.

        Args:
            x_N: The vector.
            feedback: Is summed in place of `x_N`.
            mailbox_RB: The memory for the router's messages; by default it is allocated.
            route: A half of the all-reduce to do alone. The reduce-scatter returns the messages
                that have arrived for this rank's slice.
        """
        slices = Slices.of_equal_length(len(x_N), self.router.size)
        if mailbox_RB is None:
            n_bytes = self.codec.message_bytes(slices.longest)
            mailbox_RB = x_N.new_empty(self.router.n_rows, n_bytes, dtype=torch.uint8)
        if not len(x_N):
            return mailbox_RB[: self.router.size]

        def encode(parts: Sequence[int], received_RB: Tensor | None) -> TensorTask:
            # A slice is sent before its sum returns, so the messages borrow the rows of the sums.
            # That of this rank's own sum is then in its place.
            first = parts[0] if parts else 0
            messages_LB = mailbox_RB[first : first + len(parts)]
            summands_RB = mailbox_RB[:0] if received_RB is None else received_RB
            self.codec.encode(x_N, slices, parts, summands_RB, messages_LB, feedback)
            yield from ()
            return messages_LB

        route = route or self.router.allreduce
        return (yield from reduce_along(route, encode, partial(self.router.send, mailbox_RB)))

    def _sum_in_place(self, x_N: Tensor, route: RouteOf[MailboxHop]) -> Iterator[AsyncOpHandle]:
        sums_MB = yield from self.sum_into_messages(x_N, route=route)
        self.codec.decode(sums_MB, Slices.of_equal_length(len(x_N), self.router.size), x_N)


def _wait_for(task: Iterator[AsyncOpHandle]) -> None:
    for handle in task:
        handle.wait()
