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


class BucketMessages:
    """The message buffers for the quantized all-reduce of one vector, allocated once. Local.

    Args:
        codec: The format of the messages.
        n: The length of the vector.
        size: The number of ranks; each owns one slice of the vector.
        rank: This rank; None if it only reads the result.
    """

    def __init__(self, codec: Codec, n: int, size: int, rank: int | None) -> None:
        bounds = (shard_bounds(n, owner, size) for owner in range(size))
        self._codec, self._lengths = codec, [stop - start for start, stop in bounds]
        nbytes = [codec.message_bytes(length) for length in self._lengths]
        self.sums = np.empty(sum(nbytes), np.uint8)
        """The quantized sums of all slices, in the order of their owners."""
        self._sums_by_owner = np.split(self.sums, np.cumsum(nbytes)[:-1])
        if rank is not None:
            self._outgoing = [np.empty_like(message) for message in self._sums_by_owner]
            self._received_MB = np.empty((size - 1, nbytes[rank]), np.uint8)
            self._incoming = [*self._received_MB]
            self._incoming.insert(rank, self._outgoing[rank])  # never used

    def allreduce_with_feedback(
        self,
        comm: Communicator,
        residual_N: Tensor,
        gradient_N: Tensor,
        factor: float,
        error_N: Tensor,
    ) -> Iterator[AsyncOpHandle]:
        """Sum residual + factor * gradient over the ranks into `sums`. Collective.

        Yields two handles to wait on. `error_N` gets all rounding errors that this rank makes.
        """
        codec, rank = self._codec, comm.rank
        vectors = residual_N, gradient_N, error_N
        slices = list(zip(*(v.split_with_sizes(self._lengths) for v in vectors), strict=True))
        for owner, (residual, gradient, error) in enumerate(slices):
            if owner != rank:
                message = self._outgoing[owner]
                nothing_received = message[None][:0]
                codec.encode_sum(residual, gradient, factor, nothing_received, error, message)
        yield _start_all_to_all(comm, _SCATTER_TAG, self._outgoing, self._incoming)
        (residual, gradient, error), message = slices[rank], self._sums_by_owner[rank]
        codec.encode_sum(residual, gradient, factor, self._received_MB, error, message)
        yield _start_all_to_all(comm, _GATHER_TAG, [message] * comm.size, self._sums_by_owner)

    def decode_sums(self, out_N: Tensor) -> None:
        """Overwrite a vector with the decoded `sums`."""
        parts = out_N.split_with_sizes(self._lengths)
        for message, part in zip(self._sums_by_owner, parts, strict=True):
            self._codec.decode_and_add(message, part, overwrite=True)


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
