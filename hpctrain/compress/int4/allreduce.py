"""Quantized all-reduce: a reduce-scatter followed by an all-gather, both in 4 or 16 bits.

Each rank owns one slice of the vector:

    S <- its own slice, unrounded, + the other ranks' quantized slices, in rank order
    S is quantized and sent to all ranks

All ranks end with bitwise identical results. Each sends 2 (N-1)/N times the quantized vector. If
the ranks are divided into groups, a slice is first summed at one rank of each group (its leader),
which quantizes that sum once more (`transport/multi_leader/`). The all-gather only forwards
messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from torch import Tensor

from hpctrain.compress.int4.codec import Codec
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.communicator_base import join_handles
from hpctrain.transport.multi_leader.slice_routes import Hop, plan_hops


def quantized_allreduce(
    comm: Communicator, codec: Codec, vector_N: Tensor, hops: Sequence[Hop] | None = None
) -> None:
    """All-reduce a vector in place in quantized form, without error feedback. Collective.

    An inf or NaN on any rank reaches all ranks. `hops`, the result of `plan_hops`, lists this
    rank's senders and receivers in each round of messages.
    """
    if comm.size == 1 or not len(vector_N):
        return
    hops = hops or plan_hops(comm.size, comm.rank)
    slices = split_into_rank_slices(vector_N, comm.size)
    for handle in reduce_scatter(comm, codec, slices, hops):
        handle.wait()
    all_gather(comm, codec, slices, hops)


def reduce_scatter(
    comm: Communicator, codec: Codec, slices: Sequence[Tensor], hops: Sequence[Hop]
) -> Iterator[AsyncOpHandle]:
    """Reduce-scatter a vector in quantized form: rank r receives the sum of slice r. Collective.

    Yields a handle to wait on for each hop. The other slices are left holding their rounding
    errors.
    """
    nbytes = [codec.message_bytes(len(part)) for part in slices]
    for tag, hop in enumerate(hops):
        outgoing = {index: np.empty(nbytes[index], np.uint8) for index in hop.destinations}
        incoming = {
            index: np.empty((len(sources), nbytes[index]), np.uint8)
            for index, sources in hop.sources.items()
        }
        for index, message in outgoing.items():
            codec.encode(slices[index], message)
        yield _start_hop(comm, tag, hop, outgoing, incoming)
        for index, received_MB in incoming.items():
            for message in received_MB:
                codec.decode_and_add(message, slices[index])


def all_gather(
    comm: Communicator, codec: Codec, slices: Sequence[Tensor], hops: Sequence[Hop]
) -> None:
    """Overwrite every slice of a vector with its owner's quantized values. Collective."""
    messages = [np.empty(codec.message_bytes(len(part)), np.uint8) for part in slices]
    codec.encode(slices[comm.rank], messages[comm.rank])
    for handle in _forward_messages(comm, hops, messages):
        handle.wait()
    for message, part in zip(messages, slices, strict=True):
        codec.decode_and_add(message, part, overwrite=True)


class QuantizedCollectives:
    """Runs the quantized all-reduce, reduce-scatter or all-gather, with messages on the host."""

    def __init__(self, comm: Communicator, codec: Codec, hops: Sequence[Hop]) -> None:
        self._comm = comm
        self._codec = codec
        self._hops = hops

    def allreduce(self, vector_K: Tensor) -> None:
        """Sum a float32 vector in place, bitwise identically on all ranks. Collective."""
        quantized_allreduce(self._comm, self._codec, vector_K, self._hops)

    def reduce_scatter(self, vector_K: Tensor) -> None:
        """Overwrite this rank's slice with its sum; the others become undefined. Collective."""
        slices = split_into_rank_slices(vector_K, self._comm.size)
        for handle in reduce_scatter(self._comm, self._codec, slices, self._hops):
            handle.wait()

    def all_gather(self, vector_K: Tensor) -> None:
        """Overwrite every slice of a vector with its owner's quantized values. Collective."""
        slices = split_into_rank_slices(vector_K, self._comm.size)
        all_gather(self._comm, self._codec, slices, self._hops)


class BucketMessages:
    """The message buffers for the quantized all-reduce of one vector, allocated once. Local.

    Args:
        codec: The format of the messages.
        n: The length of the vector.
        size: The number of ranks; each owns one slice of the vector.
        hops: This rank's result of `plan_hops`; empty if it only reads the result.
    """

    def __init__(self, codec: Codec, n: int, size: int, hops: Sequence[Hop]) -> None:
        bounds = (shard_bounds(n, owner, size) for owner in range(size))
        self._codec = codec
        self._lengths = [stop - start for start, stop in bounds]
        nbytes = [codec.message_bytes(length) for length in self._lengths]
        self.sums = np.empty(sum(nbytes), np.uint8)
        """The quantized sums of all slices, in the order of their owners."""
        self._sums_by_owner = np.split(self.sums, np.cumsum(nbytes)[:-1])
        self._hops = hops
        # A slice has been sent before its sum returns, so both messages share their memory.
        self._outgoing = {i: self._sums_by_owner[i] for hop in hops for i in hop.destinations}
        self._received: list[np.ndarray] = []
        """For each slice, the (M, bytes) messages that arrive in all hops."""
        self._incoming: list[dict[int, np.ndarray]] = [{} for _ in hops]
        if not hops:
            return
        for index in range(size):
            counts = [len(hop.sources.get(index, ())) for hop in hops]
            self._received.append(np.empty((sum(counts), nbytes[index]), np.uint8))
            by_hop = np.split(self._received[-1], np.cumsum(counts)[:-1])
            for incoming, rows in zip(self._incoming, by_hop, strict=True):
                incoming[index] = rows

    def allreduce_with_feedback(
        self,
        comm: Communicator,
        residual_N: Tensor,
        gradient_N: Tensor,
        factor: float,
        error_N: Tensor,
    ) -> Iterator[AsyncOpHandle]:
        """Sum residual + factor * gradient over the ranks into `sums`. Collective.

        Yields two handles to wait on for each hop. `error_N` gets all rounding errors that this
        rank makes.
        """
        residuals = residual_N.split_with_sizes(self._lengths)
        gradients = gradient_N.split_with_sizes(self._lengths)
        errors = error_N.split_with_sizes(self._lengths)

        def encode(index: int, message: np.ndarray) -> None:
            received_MB = self._received[index]
            self._codec.encode_sum(
                residuals[index], gradients[index], factor, received_MB, errors[index], message
            )

        for tag, hop in enumerate(self._hops):
            for index in hop.destinations:
                encode(index, self._outgoing[index])
            yield _start_hop(comm, tag, hop, self._outgoing, self._incoming[tag])
        encode(comm.rank, self._sums_by_owner[comm.rank])
        yield from _forward_messages(comm, self._hops, self._sums_by_owner)

    def decode_sums(self, out_N: Tensor) -> None:
        """Overwrite a vector with the decoded `sums`."""
        parts = out_N.split_with_sizes(self._lengths)
        for message, part in zip(self._sums_by_owner, parts, strict=True):
            self._codec.decode_and_add(message, part, overwrite=True)


def split_into_rank_slices(vector_N: Tensor, count: int) -> list[Tensor]:
    """Split a vector into `count` nearly equal views, one per rank of a reduce-scatter. Local."""
    bounds = (shard_bounds(len(vector_N), owner, count) for owner in range(count))
    return list(vector_N.split_with_sizes([stop - start for start, stop in bounds]))


def _start_hop(
    comm: Communicator,
    tag: int,
    hop: Hop,
    outgoing: Mapping[int, np.ndarray],
    incoming: Mapping[int, np.ndarray],
) -> AsyncOpHandle:
    """Start one phase of the reduce-scatter; `incoming` has a row for each source. Collective."""
    handles = [
        comm.irecv(message, source, tag)
        for index, sources in hop.sources.items()
        for message, source in zip(incoming[index], sources, strict=True)
    ]
    sends = [(dest, outgoing[index]) for index, dest in hop.destinations.items()]
    return join_handles(handles + _start_sends(comm, tag, sends))


def _forward_messages(
    comm: Communicator, hops: Sequence[Hop], messages: Sequence[np.ndarray]
) -> Iterator[AsyncOpHandle]:
    """Fill each slice's message from its owner, yielding a handle for each hop. Collective."""
    # The tags continue after those of the reduce-scatter.
    for tag, hop in enumerate(reversed(hops), start=len(hops)):
        handles = [comm.irecv(messages[i], leader, tag) for i, leader in hop.destinations.items()]
        sends = [(dest, messages[i]) for i, members in hop.sources.items() for dest in members]
        yield join_handles(handles + _start_sends(comm, tag, sends))


def _start_sends(
    comm: Communicator, tag: int, sends: list[tuple[int, np.ndarray]]
) -> list[AsyncOpHandle]:
    """Start sending (destination, message) pairs.

    Each rank begins with the rank after it, so that not all ranks send to one receiver at once.
    """
    sends.sort(key=lambda send: (send[0] - comm.rank) % comm.size)
    return [comm.isend(message, dest, tag) for dest, message in sends]
