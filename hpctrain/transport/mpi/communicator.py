"""The `Communicator` implementation over mpi4py; `mpi.start()` creates the first one.

Bytes of point-to-point messages, broadcasts and mailboxes are counted at each send. Bytes of the
library's collectives are computed with the formulas of the ring all-reduce, the ring all-gather and
the pairwise all-to-all (see `Topology`), whichever algorithm the library ran.

Every call accepts buffers of any size; `large_counts.py` divides those that are too large for MPI.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, ReduceOp, TrafficCounter
from hpctrain.transport.communicator_base import (
    CommunicatorBase,
    as_uint8_view,
    check_contiguous_array,
    check_reduce_op_and_dtype,
    check_send_recv_buffers,
    join_handles,
    time_communication,
)
from hpctrain.transport.mpi import large_counts
from hpctrain.transport.mpi.large_counts import (
    iter_segments_with_counts,
    split_into_segments,
)
from hpctrain.transport.mpi.load_library import MPI
from hpctrain.transport.mpi.resource_cleanup import register_for_cleanup
from hpctrain.transport.mpich_ring import MpichRing
from hpctrain.transport.openmpi_tuning import EAGER_BYTES, RING_FROM_BYTES
from hpctrain.transport.polling import TransferPacer, poll_until
from hpctrain.transport.ring_allreduce import MIN_BLOCK_BYTES, Wait, ring_allreduce
from hpctrain.transport.topology import Topology

if TYPE_CHECKING:
    from hpctrain.transport.mpi.async_mailbox import MpiMailbox
    from hpctrain.transport.mpi.shared_window import MpiSharedMemoryWindow

_RELAY_TAG = 0
"""Tag of the messages that ranks pass on to each other, in the ring and in a broadcast."""
_COLLECTIVE_TAG = 1
"""Tag of the messages that replace a collective too large for MPI."""
_FIRST_USER_TAG = 2
_PACED_FROM_BYTES = 1 << 16
"""Messages between nodes of at least this size are waited for with a `TransferPacer`."""
_OPS: dict[ReduceOp, MPI.Op] = {"sum": MPI.SUM, "max": MPI.MAX, "min": MPI.MIN}


class MpiRequestHandle:
    """Handle of a non-blocking MPI request, which keeps its buffers alive until it completes.

    Args:
        request: The mpi4py request.
        ledger: Counts the seconds spent waiting.
        buffers: The buffers that the request uses.
        expected_bytes: The size that a received message must have; None for other requests.
        rounds: The number of consecutive messages in the operation; see `polling.pause_after`.
        pacer: Waits for the request instead of `polling.poll_until`.
    """

    def __init__(
        self,
        request: MPI.Request,
        ledger: TrafficCounter,
        *buffers: np.ndarray,
        expected_bytes: int | None = None,
        rounds: int = 1,
        pacer: TransferPacer | None = None,
    ) -> None:
        self._request = request
        self._ledger = ledger
        self._buffers = buffers
        self._expected_bytes = expected_bytes
        self._rounds = rounds
        self._pacer = pacer
        self._status = None if expected_bytes is None else MPI.Status()
        self._done = False

    def test(self) -> bool:
        if not self._done:
            began_s = time.perf_counter()
            self._test_request()
            self._ledger.seconds += time.perf_counter() - began_s
        return self._done

    def wait(self) -> None:
        if not self._done:
            with time_communication(self._ledger):
                if self._pacer is None:
                    poll_until(self._test_request, self._rounds)
                else:
                    self._pacer.poll_until(self._test_request)

    def _test_request(self) -> bool:
        try:
            self._done = self._request.Test(self._status)
        except MPI.Exception as error:
            if error.Get_error_class() != MPI.ERR_TRUNCATE:
                raise
            self._raise_size_mismatch("more")
        if self._done:
            self._buffers = ()
            if self._status:
                # MPI itself refuses only a message that is too long.
                arrived = self._status.Get_count(MPI.BYTE)
                if arrived != self._expected_bytes:
                    self._raise_size_mismatch(str(arrived))
        return self._done

    def _raise_size_mismatch(self, arrived: str) -> None:
        self._done = True
        raise _size_mismatch(arrived, self._expected_bytes)


class _RequestsHandle:
    """Handle of several requests, which keeps their buffers alive."""

    def __init__(self, requests: list[MPI.Request], buffers: Sequence[np.ndarray]) -> None:
        self._requests = requests
        self._buffers = buffers

    def test(self) -> bool:
        return MPI.Request.Testall(self._requests)

    def wait(self) -> None:
        poll_until(self.test)


class MpiCommunicator(CommunicatorBase):
    """Wrapper of an mpi4py communicator that counts the bytes sent and the time spent.

    Implements `Communicator`. Creating one is collective.

    Args:
        comm: An mpi4py communicator that only this object uses; it is freed after this object.
        topology: The node placement of its ranks.
        ledger: Counts bytes and seconds.
        algorithm: Human-readable name of the all-reduce algorithm.
        own_ring: Sum large buffers between nodes with `ring_allreduce`, which sleeps where the
            library would spin. It must be equal on all ranks.
        mpich_ring: Takes the place of `algorithm` and `own_ring` if the library is not Open MPI.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        topology: Topology,
        ledger: TrafficCounter,
        algorithm: str,
        own_ring: bool,
        mpich_ring: MpichRing | None = None,
    ) -> None:
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()
        self.topology = topology
        self.ledger = ledger
        self._algorithm = algorithm
        self.mpich_ring = mpich_ring
        self.any_thread = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self.is_simulated = False
        self._comm = comm
        self._untimed = TrafficCounter()
        """A dummy counter for waits on broadcast chunks, since a broadcast is timed as a whole."""
        self._rounds = max((self.size - 1).bit_length(), 1)
        """The depth of a collective over a binary tree."""
        self._pacer = TransferPacer()
        self._own_ring = own_ring and topology.n_nodes > 1
        self._ring_scratch = np.empty(0, np.uint8)
        self._resource = register_for_cleanup(comm, [self], comm.Free)

    @property
    def algorithm(self) -> str:
        if ring := self.mpich_ring:
            return ring.describe(ring.applies(self.topology.n_nodes))
        return self._algorithm

    def barrier(self) -> None:
        with time_communication(self.ledger):
            self._comm.Barrier()

    def allreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> None:
        """Reduce a buffer in place, by MPI_Allreduce or by `ring_allreduce`. Collective."""
        check_reduce_op_and_dtype(buffer, op)
        # Use chunks whose ring steps are sent eagerly. After a rendezvous handshake, two ranks
        # may send in turn, although the link between them is full duplex.
        eager_elements = self.size * EAGER_BYTES // buffer.itemsize
        chunk_size = min(eager_elements, large_counts.MAX_COUNT)
        ring_from_bytes = max(RING_FROM_BYTES, self.size * MIN_BLOCK_BYTES)
        own_ring = self._own_ring
        if ring := self.mpich_ring:  # check on every call, since a resume may change the mode
            own_ring = ring.applies(self.topology.n_nodes)
            if ring.mode == "always":
                ring_from_bytes = RING_FROM_BYTES
        with time_communication(self.ledger):
            # An empty buffer still makes one call.
            for start in range(0, max(buffer.size, 1), chunk_size):
                chunk = buffer.reshape(-1)[start : start + chunk_size]
                is_large = chunk.nbytes >= ring_from_bytes
                if own_ring and op == "sum" and is_large:
                    # MPI_Allreduce would spin on a core while it waits for the network.
                    self._ring_allreduce(chunk)
                else:
                    self._comm.Allreduce(MPI.IN_PLACE, chunk, _OPS[op])
        self._count_collective_bytes(self.topology.ring_allreduce_bytes(self.rank, buffer.nbytes))

    def _ring_allreduce(self, chunk_N: np.ndarray) -> None:
        """Sum a vector over the ranks in place, as Open MPI's ring does. Collective."""
        longest_block = (chunk_N.size + self.size - 1) // self.size
        nbytes = longest_block * chunk_N.itemsize
        if self._ring_scratch.size < nbytes:
            self._ring_scratch = np.empty(nbytes, np.uint8)
        scratch = self._ring_scratch[:nbytes].view(chunk_N.dtype)
        ring_allreduce(chunk_N, scratch, self.rank, self.size, self._start_ring_transfer)

    def _start_ring_transfer(self, outgoing: np.ndarray, incoming: np.ndarray) -> Wait:
        """Start a send to the next rank and a receive from the previous one; count no bytes."""
        source = (self.rank - 1) % self.size
        dest = (self.rank + 1) % self.size
        requests = [
            self._comm.Irecv(_as_mpi_buffer(incoming), source, _RELAY_TAG),
            self._comm.Isend(_as_mpi_buffer(outgoing), dest, _RELAY_TAG),
        ]
        return lambda: self._pacer.poll_until(lambda: MPI.Request.Testall(requests))

    def iallreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> AsyncOpHandle:
        check_reduce_op_and_dtype(buffer, op)
        if self.size == 1:  # the buffer holds the result already
            return join_handles([])
        with time_communication(self.ledger):
            handles = []
            for part in split_into_segments(buffer.reshape(-1)):
                request = self._comm.Iallreduce(MPI.IN_PLACE, part, _OPS[op])
                handles.append(self._wrap_collective(request, part))
        self._count_collective_bytes(self.topology.ring_allreduce_bytes(self.rank, buffer.nbytes))
        return join_handles(handles)

    def iallgather(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        check_send_recv_buffers(send, recv, size=self.size, op="iallgather")
        self._count_allgather_bytes([send.nbytes] * self.size)
        with time_communication(self.ledger):
            if recv.nbytes > large_counts.MAX_COUNT:
                return self._start_pairwise([as_uint8_view(send)] * self.size, recv)
            request = self._comm.Iallgather(_as_mpi_buffer(send), _as_mpi_buffer(recv))
        return self._wrap_collective(request, send, recv)

    def ialltoall(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        check_send_recv_buffers(send, recv, size=self.size, op="ialltoall")
        self._count_alltoall_bytes(send.nbytes)
        with time_communication(self.ledger):
            if recv.nbytes > large_counts.MAX_COUNT:
                return self._start_pairwise(np.split(as_uint8_view(send), self.size), recv)
            request = self._comm.Ialltoall(_as_mpi_buffer(send), _as_mpi_buffer(recv))
        return self._wrap_collective(request, send, recv)

    def _wrap_collective(self, request: MPI.Request, *buffers: np.ndarray) -> AsyncOpHandle:
        return MpiRequestHandle(request, self.ledger, *buffers, rounds=self._rounds)

    def _start_pairwise(self, sent: Sequence[np.ndarray], recv: np.ndarray) -> AsyncOpHandle:
        """Send `sent[r]` to every rank r, and receive slice r of `recv` from it; count no bytes."""
        parts = np.split(as_uint8_view(recv), self.size)
        # Each rank begins with another peer, so that they do not all send to rank 0 first.
        peers = [(self.rank + shift) % self.size for shift in range(self.size)]
        handles = [self._start_recv(parts[r], r, _COLLECTIVE_TAG, self.ledger) for r in peers]
        handles += [self._start_send(sent[r], r, _COLLECTIVE_TAG, self.ledger) for r in peers]
        return join_handles(handles)

    def reduce_scatter(self, buffer: np.ndarray) -> None:
        check_reduce_op_and_dtype(buffer, "sum")
        lengths = self._shard_lengths(buffer)
        with time_communication(self.ledger):
            for segment, counts, starts in iter_segments_with_counts(buffer.reshape(-1), lengths):
                shard = np.empty(counts[self.rank], buffer.dtype)
                self._comm.Reduce_scatter(segment, shard, counts, MPI.SUM)
                start = starts[self.rank]
                segment[start : start + len(shard)] = shard
        # A ring reduce-scatter sends as much as a ring all-gather.
        self._count_allgather_bytes([length * buffer.itemsize for length in lengths])

    def allgather(self, buffer: np.ndarray) -> None:
        check_contiguous_array(buffer)
        nbytes = [length * buffer.itemsize for length in self._shard_lengths(buffer)]
        self._allgather_in_place(as_uint8_view(buffer), nbytes)

    def _shard_lengths(self, buffer: np.ndarray) -> list[int]:
        bounds = [shard_bounds(buffer.size, rank, self.size) for rank in range(self.size)]
        return [stop - start for start, stop in bounds]

    def _allgather_in_place(self, bytes_N: np.ndarray, nbytes: Sequence[int]) -> None:
        """Complete a uint8 vector of which rank r has the r-th part, of `nbytes[r]` bytes."""
        with time_communication(self.ledger):
            for segment, counts, starts in iter_segments_with_counts(bytes_N, nbytes):
                self._comm.Allgatherv(MPI.IN_PLACE, [segment, (counts, starts), MPI.BYTE])
        self._count_allgather_bytes(nbytes)

    def allgather_bytes(self, payload: bytes) -> list[bytes]:
        # The payloads may differ in length, and MPI_Allgatherv needs all lengths in advance.
        lengths = np.empty(self.size, np.int64)
        with time_communication(self.ledger):
            self._comm.Allgather(np.array([len(payload)], np.int64), lengths)
        self._count_allgather_bytes([lengths.itemsize] * self.size)

        counts = lengths.tolist()
        edges = [0, *accumulate(counts)]
        gathered = np.empty(edges[-1], np.uint8)
        own_part = slice(edges[self.rank], edges[self.rank + 1])
        gathered[own_part] = np.frombuffer(payload, np.uint8)
        self._allgather_in_place(gathered, counts)
        return [gathered[start:stop].tobytes() for start, stop in pairwise(edges)]

    def isend(self, buffer: np.ndarray, dest: int, tag: int = 0) -> AsyncOpHandle:
        check_contiguous_array(buffer)
        self.count_p2p_bytes_sent(dest, buffer.nbytes)
        with time_communication(self.ledger):
            return self._start_send(buffer, dest, tag + _FIRST_USER_TAG, self.ledger)

    def irecv(self, buffer: np.ndarray, source: int, tag: int = 0) -> AsyncOpHandle:
        check_contiguous_array(buffer)
        with time_communication(self.ledger):
            return self._start_recv(buffer, source, tag + _FIRST_USER_TAG, self.ledger)

    def isend_irecv(
        self, sends: Mapping[int, np.ndarray], receives: Mapping[int, np.ndarray], tag: int = 0
    ) -> AsyncOpHandle:
        """Start all transfers with little Python for each, since there may be hundreds. Local."""
        buffers = [*sends.values(), *receives.values()]
        sizes = [buffer.nbytes for buffer in buffers]
        if not sizes or min(sizes) == 0 or max(sizes) >= large_counts.MAX_COUNT:
            return super().isend_irecv(sends, receives, tag)
        began_s = time.perf_counter()
        tag += _FIRST_USER_TAG
        requests = []
        for source, buffer in receives.items():
            requests.append(self._comm.Irecv((buffer, MPI.BYTE), source, tag))
        node_of = self.topology.node_of
        for dest, buffer in sends.items():
            requests.append(self._comm.Isend((buffer, MPI.BYTE), dest, tag))
            if node_of[dest] == node_of[self.rank]:
                self.ledger.bytes_sent_intra += buffer.nbytes
            else:
                self.ledger.bytes_sent_inter += buffer.nbytes
        self._resource.unmatched += len(sends) - len(receives)
        self.ledger.seconds += time.perf_counter() - began_s
        return _RequestsHandle(requests, buffers)

    def isend_broadcast_chunk(self, buffer: np.ndarray, dest: int) -> AsyncOpHandle:
        self.count_p2p_bytes_sent(dest, buffer.nbytes)
        return self._start_send(buffer, dest, _RELAY_TAG, self._untimed)

    def irecv_broadcast_chunk(self, buffer: np.ndarray, source: int) -> AsyncOpHandle:
        return self._start_recv(buffer, source, _RELAY_TAG, self._untimed)

    def split(self, color: int | None, key: int = 0) -> MpiCommunicator | None:
        color_key = np.array([-1 if color is None else color, key], np.int64)
        if color is not None and color < 0:
            raise ValueError(f"the color of a split must be None or at least 0; got {color}")
        with time_communication(self.ledger):
            # MPI_Comm_split does not say who the members are, which the new topology needs.
            gathered = np.empty((self.size, 2), np.int64)
            self._comm.Allgather(color_key, gathered)
            colors = gathered[:, 0]
            keys = gathered[:, 1]
            members = [rank for rank in range(self.size) if colors[rank] == colors[self.rank]]
            members.sort(key=lambda rank: (int(keys[rank]), rank))
            group = MPI.UNDEFINED if color is None else members[0]
            comm = self._comm.Split(group, members.index(self.rank))
        if color is None:
            return None
        assert isinstance(comm, MPI.Intracomm)
        topology = self.topology.for_rank_subset(members)
        return MpiCommunicator(
            comm, topology, self.ledger, self._algorithm, self._own_ring, self.mpich_ring
        )

    def window(self, nbytes: int) -> MpiSharedMemoryWindow:
        from hpctrain.transport.mpi.shared_window import MpiSharedMemoryWindow

        self._check_single_node()
        return MpiSharedMemoryWindow(self, self._comm, nbytes)

    def mailbox(self) -> MpiMailbox:
        from hpctrain.transport.mpi.async_mailbox import MpiMailbox

        return MpiMailbox(self, self._comm.Dup())

    def _start_send(
        self, buffer: np.ndarray, dest: int, tag: int, ledger: TrafficCounter
    ) -> AsyncOpHandle:
        handles = []
        for part in split_into_segments(as_uint8_view(buffer)):
            request = self._comm.Isend((part, MPI.BYTE), dest, tag)
            self._resource.unmatched += 1
            pacer = self._pacer_for(part, dest)
            handles.append(MpiRequestHandle(request, ledger, part, pacer=pacer))
        return join_handles(handles)

    def _start_recv(
        self, buffer: np.ndarray, source: int, tag: int, ledger: TrafficCounter
    ) -> AsyncOpHandle:
        handles = []
        for part in split_into_segments(as_uint8_view(buffer)):
            self._resource.unmatched -= 1
            # Intel MPI may silently drop a message sent to an empty buffer. A one-byte buffer
            # exposes the size mismatch.
            target = part if len(part) else np.empty(1, np.uint8)
            try:
                request = self._comm.Irecv((target, MPI.BYTE), source, tag)
            except MPI.Exception as error:
                # MPICH raises here if an oversized message has already arrived.
                if error.Get_error_class() != MPI.ERR_TRUNCATE:
                    raise
                raise _size_mismatch("more", len(part)) from None
            pacer = self._pacer_for(part, source)
            handles.append(
                MpiRequestHandle(request, ledger, target, expected_bytes=len(part), pacer=pacer)
            )
        return join_handles(handles)

    def _pacer_for(self, buffer: np.ndarray, peer: int) -> TransferPacer | None:
        """Return the pacer if this is a large message between nodes."""
        is_large = buffer.nbytes >= _PACED_FROM_BYTES
        if is_large and not self.topology.same_node(peer, self.rank):
            return self._pacer
        return None


def _size_mismatch(arrived: str, expected_bytes: int | None) -> ValueError:
    return ValueError(
        f"a message must fill its buffer exactly: {arrived} bytes arrived for a buffer of "
        f"{expected_bytes}"
    )


def _as_mpi_buffer(buffer: np.ndarray) -> tuple[np.ndarray, MPI.Datatype]:
    return as_uint8_view(buffer), MPI.BYTE
