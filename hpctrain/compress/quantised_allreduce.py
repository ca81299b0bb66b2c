"""Quantized all-reduce: a reduce-scatter followed by an all-gather, both in 4 or 16 bits.

Each rank owns one slice of the vector:

    S <- its own slice, unrounded, + the other ranks' quantized slices, in rank order
    S is quantized and sent to all ranks

All ranks end with bitwise identical results. Each sends 2 (N-1)/N times the quantized vector.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from torch import Tensor

from hpctrain.compress.int4 import Bfloat16, FourBits
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator, Handle

_TO_OWNER, _TO_ALL = range(2)
"""Message tags of the two phases."""


def allreduce(comm: Communicator, codec: FourBits | Bfloat16, vector_N: Tensor) -> None:
    """All-reduce a host vector in place in quantized form, without error feedback. Collective.

    An inf or NaN on any rank reaches all ranks.
    """
    if comm.size == 1 or not len(vector_N):
        return
    slices = cut(vector_N, comm.size)
    for handle in to_owner(comm, codec, slices):
        handle.wait()
    messages = [np.empty(codec.message_bytes(len(part)), np.uint8) for part in slices]
    tell(comm, codec, slices, messages).wait()
    for message, part in zip(messages, slices, strict=True):
        codec.add(message, part, to_zero=True)


def to_owner(
    comm: Communicator, codec: FourBits | Bfloat16, slices: Sequence[Tensor]
) -> Iterator[Handle]:
    """Send each slice to its owner in quantized form, and sum this rank's slice. Collective.

    Yields a handle to wait on. The other slices are left holding their rounding errors.
    """
    rank = comm.rank
    outgoing = [np.empty(codec.message_bytes(len(part)), np.uint8) for part in slices]
    incoming = [np.empty_like(outgoing[rank]) for _ in slices]
    for owner, message in enumerate(outgoing):
        if owner != rank:
            codec.write(slices[owner], message)
    yield _swap(comm, _TO_OWNER, outgoing, incoming)
    for source, message in enumerate(incoming):
        if source != rank:
            codec.add(message, slices[rank])


def tell(
    comm: Communicator,
    codec: FourBits | Bfloat16,
    slices: Sequence[Tensor],
    messages: Sequence[np.ndarray],
) -> Handle:
    """Quantize this rank's slice, and start all-gathering it into `messages`. Collective.

    This rank's slice is left holding its rounding error.
    """
    codec.write(slices[comm.rank], messages[comm.rank])
    return _swap(comm, _TO_ALL, [messages[comm.rank]] * comm.size, messages)


def cut(vector_N: Tensor, count: int) -> list[Tensor]:
    """Split a vector into `count` nearly equal views, one per owning rank. Local."""
    bounds = (shard_bounds(len(vector_N), owner, count) for owner in range(count))
    return list(vector_N.split_with_sizes([stop - start for start, stop in bounds]))


class HandleGroup:
    """A handle that completes when all of several non-blocking operations have completed."""

    def __init__(self, handles: list[Handle]) -> None:
        self._left = handles

    def test(self) -> bool:
        """Return True if all operations have completed, without blocking."""
        while self._left and self._left[-1].test():  # testing one request progresses all
            self._left.pop()
        return not self._left

    def wait(self) -> None:
        """Block until all operations have completed."""
        for handle in self._left:
            handle.wait()
        self._left = []


def _swap(
    comm: Communicator, tag: int, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray]
) -> Handle:
    """Start sending `outgoing[r]` to each rank r and receiving `incoming[r]`. Collective."""
    handles: list[Handle] = []
    for step in range(1, comm.size):
        source, dest = (comm.rank - step) % comm.size, (comm.rank + step) % comm.size
        handles.append(comm.irecv(incoming[source], source, tag))
        handles.append(comm.isend(outgoing[dest], dest, tag))
    return HandleGroup(handles)
