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

from hpctrain.compress.int4 import Codec
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, Communicator

_SCATTER_TAG, _GATHER_TAG = range(2)
"""Message tags of the two phases."""


def quantized_allreduce(comm: Communicator, codec: Codec, vector_N: Tensor) -> None:
    """All-reduce a host vector in place in quantized form, without error feedback. Collective.

    An inf or NaN on any rank reaches all ranks.
    """
    if comm.size == 1 or not len(vector_N):
        return
    slices = split_into_rank_slices(vector_N, comm.size)
    for handle in reduce_scatter(comm, codec, slices):
        handle.wait()
    messages = [np.empty(codec.message_bytes(len(part)), np.uint8) for part in slices]
    all_gather(comm, codec, slices, messages).wait()
    for message, part in zip(messages, slices, strict=True):
        codec.decode_and_add(message, part, overwrite=True)


def reduce_scatter(
    comm: Communicator, codec: Codec, slices: Sequence[Tensor]
) -> Iterator[AsyncOpHandle]:
    """Reduce-scatter a vector in quantized form: rank r receives the sum of slice r. Collective.

    Yields a handle to wait on. The other slices are left holding their rounding errors.
    """
    rank = comm.rank
    outgoing = [np.empty(codec.message_bytes(len(part)), np.uint8) for part in slices]
    incoming = [np.empty_like(outgoing[rank]) for _ in slices]
    for owner, message in enumerate(outgoing):
        if owner != rank:
            codec.encode(slices[owner], message)
    yield _start_all_to_all(comm, _SCATTER_TAG, outgoing, incoming)
    for source, message in enumerate(incoming):
        if source != rank:
            codec.decode_and_add(message, slices[rank])


def all_gather(
    comm: Communicator, codec: Codec, slices: Sequence[Tensor], messages: Sequence[np.ndarray]
) -> AsyncOpHandle:
    """Quantize this rank's slice of a vector, and start an all-gather of it. Collective.

    The quantized slices of all ranks arrive in `messages`.

    This rank's slice is left holding its rounding error.
    """
    codec.encode(slices[comm.rank], messages[comm.rank])
    return _start_all_to_all(comm, _GATHER_TAG, [messages[comm.rank]] * comm.size, messages)


def split_into_rank_slices(vector_N: Tensor, count: int) -> list[Tensor]:
    """Split a vector into `count` nearly equal views, one per rank of a reduce-scatter. Local."""
    bounds = (shard_bounds(len(vector_N), owner, count) for owner in range(count))
    return list(vector_N.split_with_sizes([stop - start for start, stop in bounds]))


class CombinedRequest:
    """Combines several non-blocking MPI requests into one that can be tested or waited on."""

    def __init__(self, handles: list[AsyncOpHandle]) -> None:
        self._pending = handles

    def test(self) -> bool:
        """Return True if all operations have completed, without blocking."""
        while self._pending and self._pending[-1].test():  # testing one request progresses all
            self._pending.pop()
        return not self._pending

    def wait(self) -> None:
        """Block until all operations have completed."""
        for handle in self._pending:
            handle.wait()
        self._pending = []


def _start_all_to_all(
    comm: Communicator, tag: int, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray]
) -> AsyncOpHandle:
    """Start sending `outgoing[r]` to each rank r and receiving `incoming[r]`. Collective."""
    handles: list[AsyncOpHandle] = []
    for step in range(1, comm.size):
        source, dest = (comm.rank - step) % comm.size, (comm.rank + step) % comm.size
        handles.append(comm.irecv(incoming[source], source, tag))
        handles.append(comm.isend(outgoing[dest], dest, tag))
    return CombinedRequest(handles)
