"""Base class of the MPI and thread communicators, and the buffer checks that they share."""

from __future__ import annotations

import json
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.errors import BackendError
from hpctrain.transport import profile_marks
from hpctrain.transport.communicator import AsyncOpHandle, Communicator, ReduceOp, TrafficCounter
from hpctrain.transport.topology import Topology

_SEGMENTS_IN_FLIGHT = 4
"""Number of broadcast segments in flight at a time: enough to keep a link busy."""

REDUCIBLE_DTYPES = ("float32", "float64", "int32", "int64", "uint8")
_NUMPY_DTYPES = frozenset(map(np.dtype, REDUCIBLE_DTYPES))


def check_contiguous_array(buffer: np.ndarray) -> None:
    """Check that a buffer is a C-contiguous numpy array, which can be sent without a copy. Local.

    Raises:
        TypeError: not a numpy array.
        ValueError: not C-contiguous.
    """
    if not isinstance(buffer, np.ndarray):
        raise TypeError(
            f"a communicator moves numpy arrays; got {type(buffer).__name__}; "
            "pass tensor.detach().numpy() of a CPU tensor"
        )
    if not buffer.flags.c_contiguous:
        raise ValueError(
            f"a communicator moves C-contiguous buffers; got strides {buffer.strides} for shape "
            f"{buffer.shape}; pass a contiguous copy and write the result back"
        )


def check_reduce_op_and_dtype(buffer: np.ndarray, op: ReduceOp) -> None:
    """Check that MPI libraries can correctly reduce this array's dtype with `op`. Local.

    Raises:
        TypeError: the dtype is not in `REDUCIBLE_DTYPES`.
        ValueError: not contiguous, or an unknown `op`.
    """
    check_contiguous_array(buffer)
    if op not in ("sum", "max", "min"):
        raise ValueError(f'the reduction op must be "sum", "max" or "min"; got "{op}"')
    if buffer.dtype not in _NUMPY_DTYPES:
        raise TypeError(
            f"reductions take {', '.join(REDUCIBLE_DTYPES)}; got {buffer.dtype}; half precision "
            "is sent as bytes (exchange.wire_dtype) because MPI libraries add it wrongly"
        )


def check_send_recv_buffers(send: np.ndarray, recv: np.ndarray, *, size: int, op: str) -> None:
    """Check the buffers of an all-gather ("iallgather") or all-to-all ("ialltoall"). Local.

    Raises:
        ValueError: dtypes differ, or the lengths do not fit.
    """
    check_contiguous_array(send)
    check_contiguous_array(recv)
    expected = send.size * size if op == "iallgather" else send.size
    if send.dtype != recv.dtype or recv.size != expected:
        raise ValueError(
            f"{op} over {size} ranks of {send.size} elements of {send.dtype} needs a receive "
            f"buffer of {expected} of the same dtype; got {recv.size} of {recv.dtype}"
        )
    if op == "ialltoall" and send.size % size:
        raise ValueError(
            f"ialltoall needs equal slices: {send.size} elements are not divisible by {size} ranks"
        )


def as_uint8_view(buffer: np.ndarray) -> np.ndarray:
    """Return a flat uint8 view of a buffer's memory. Local."""
    if not buffer.size:
        return np.empty(0, np.uint8)
    return buffer.reshape(-1).view(np.uint8)


def join_handles(handles: Sequence[AsyncOpHandle]) -> AsyncOpHandle:
    """Return one handle that is complete when all of these are. Local."""
    return handles[0] if len(handles) == 1 else _JoinedHandles(handles)


class DeferredCallHandle:
    """Handle of a blocking call that is put off until the handle is tested or waited for."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call: Callable[[], None] | None = call

    def test(self) -> bool:
        self.wait()
        return True

    def wait(self) -> None:
        if self._call is not None:
            self._call()
            self._call = None


class _JoinedHandles:
    def __init__(self, handles: Sequence[AsyncOpHandle]) -> None:
        self._handles = deque(handles)

    def test(self) -> bool:
        while self._handles and self._handles[0].test():
            self._handles.popleft()
        return not self._handles

    def wait(self) -> None:
        for handle in self._handles:
            handle.wait()


@contextmanager
def time_communication(ledger: TrafficCounter) -> Iterator[None]:
    """Measure the wall time of a `with` block, and count it as communication time. Local."""
    started_s = time.perf_counter()
    try:
        with profile_marks.mark(profile_marks.COMMUNICATION):
            yield
    finally:
        ledger.seconds += time.perf_counter() - started_s


class CommunicatorBase(ABC):
    """Base class of the MPI communicator and of the thread-based one that simulates it.

    It implements broadcasts, collectives of JSON values and per-node communicators on top of a few
    primitives.

    A subclass provides `isend_broadcast_chunk` and `irecv_broadcast_chunk`: point-to-point messages
    that are counted but not timed, and cannot be confused with the caller's `isend` and `irecv`.
    """

    rank: int
    size: int
    topology: Topology
    ledger: TrafficCounter
    _node: Communicator | None = None
    _cross: Communicator | None = None

    @abstractmethod
    def isend(self, buffer: np.ndarray, dest: int, tag: int = 0) -> AsyncOpHandle:
        """Start a non-blocking send. Local."""

    @abstractmethod
    def irecv(self, buffer: np.ndarray, source: int, tag: int = 0) -> AsyncOpHandle:
        """Start a non-blocking receive. Local."""

    @abstractmethod
    def isend_broadcast_chunk(self, buffer: np.ndarray, dest: int) -> AsyncOpHandle:
        """Start a non-blocking send of one uint8 chunk of a pipelined broadcast. Local."""

    @abstractmethod
    def irecv_broadcast_chunk(self, buffer: np.ndarray, source: int) -> AsyncOpHandle:
        """Start a non-blocking receive of one uint8 chunk of a pipelined broadcast. Local."""

    @abstractmethod
    def allgather_bytes(self, payload: bytes) -> list[bytes]:
        """Return the byte strings of all ranks, in rank order. Collective."""

    @abstractmethod
    def split(self, color: int | None, key: int = 0) -> Communicator | None:
        """Split into one communicator per `color`, ordered by (key, rank). Collective."""

    def isend_irecv(
        self, sends: Mapping[int, np.ndarray], receives: Mapping[int, np.ndarray], tag: int = 0
    ) -> AsyncOpHandle:
        """Start `isend` and `irecv` for these buffers, by peer, and return one handle. Local."""
        handles = [self.irecv(buffer, source, tag) for source, buffer in receives.items()]
        handles += [self.isend(buffer, dest, tag) for dest, buffer in sends.items()]
        return join_handles(handles)

    def split_by(self, groups: Sequence[int], order: Sequence[int] | None = None) -> Communicator:
        """Split into one communicator per group of ranks, and return this rank's. Collective.

        `groups` holds each rank's group number. Within a group, ranks are sorted by `order`, or by
        rank if that is None.
        """
        key = self.rank if order is None else order[self.rank]
        comm = self.split(groups[self.rank], key)
        assert comm is not None
        return comm

    def duplicate(self) -> Communicator:
        """Return a new, independent communicator of the same ranks. Collective."""
        return self.split_by([0] * self.size)

    def broadcast(
        self,
        buffer: np.ndarray,
        root: int,
        segment_bytes: int = 1 << 20,
        *,
        among: Sequence[int] | None = None,
    ) -> None:
        """Broadcast `buffer` in place from rank `root`, as a pipeline of chunks. Collective.

        It uses point-to-point messages, since MPI_Bcast may send the buffer to a node several
        times. The bytes sent are added to the traffic counter.
        """
        check_contiguous_array(buffer)
        if not 0 <= root < self.size or segment_bytes < 1:
            raise ValueError(
                f"broadcast needs a root from 0 to {self.size - 1} and segments of at least one "
                f"byte; got root {root}, segment_bytes {segment_bytes}"
            )
        with time_communication(self.ledger):
            self._pipeline_broadcast(as_uint8_view(buffer), root, segment_bytes, among)

    def broadcast_bytes(self, payload: bytes | None, root: int) -> bytes:
        """Broadcast a byte string of any length from rank `root`, and return it. Collective.

        Its length is sent first, which adds 8 bytes to the traffic count.
        """
        is_root = self.rank == root
        has_payload = payload is not None
        if not 0 <= root < self.size or has_payload != is_root:
            given = "a payload" if has_payload else "None"
            raise ValueError(
                f"broadcast_bytes needs a root from 0 to {self.size - 1}. The root must pass a "
                "payload, and all other ranks None; "
                f"got root {root} and {given} on rank {self.rank}"
            )
        with time_communication(self.ledger):
            length = np.array([len(payload or b"")], np.int64)
            self._pipeline_broadcast(as_uint8_view(length), root, length.nbytes)
            if payload is None:
                data = np.empty(int(length[0]), np.uint8)
            else:
                data = np.frombuffer(payload, np.uint8)
            self._pipeline_broadcast(data, root, segment_bytes=1 << 20)
        return data.tobytes()

    def allgather_json(self, value: Any) -> list[Any]:
        """All-gather a JSON-serializable value, and return the values in rank order. Collective."""
        payload = json.dumps(value).encode()
        return [json.loads(data) for data in self.allgather_bytes(payload)]

    def broadcast_json(self, value: Any, root: int = 0) -> Any:
        """Broadcast a JSON-serializable value from rank `root`, and return it. Collective."""
        payload = json.dumps(value).encode() if self.rank == root else None
        return json.loads(self.broadcast_bytes(payload, root))

    def node(self) -> Communicator:
        """Return the communicator of the ranks on this node. Collective the first time."""
        if self._node is None:
            self._node = self.split_by(self.topology.node_of)
        return self._node

    def cross(self) -> Communicator:
        """Return the communicator of the ranks with this rank's local rank, one per node.

        Collective the first time, and cached afterwards.
        """
        if self._cross is None:
            self._cross = self.split_by(self.topology.local_ranks)
        return self._cross

    def count_p2p_bytes_sent(self, dest: int, nbytes: int) -> None:
        """Add the size of a message sent to rank `dest` to the traffic statistics. Local."""
        intra, inter = self.topology.intra_inter_node_bytes(self.rank, dest, nbytes)
        self.ledger.add(intra=intra, inter=inter, source="counted")

    def _count_collective_bytes(self, sent: tuple[int, int]) -> None:
        """Add the bytes that this rank sends in a collective to the traffic statistics.

        `sent` is (intra-node, inter-node), estimated from the formula of the collective's
        algorithm.
        """
        intra, inter = sent
        self.ledger.add(intra=intra, inter=inter, source="formula")

    def _count_allgather_bytes(self, parts: Sequence[int]) -> None:
        self._count_collective_bytes(self.topology.allgather_sent_bytes(self.rank, parts))

    def _count_alltoall_bytes(self, nbytes: int) -> None:
        self._count_collective_bytes(self.topology.alltoall_bytes(self.rank, nbytes // self.size))

    def _check_single_node(self) -> None:
        """Raise `BackendError` unless all ranks are on one node, as shared memory requires."""
        if self.topology.n_nodes > 1:
            raise BackendError(
                f"a shared window needs all ranks on one node; these are "
                f"{self.topology.describe()}; use comm.node().window(...)"
            )

    def _pipeline_broadcast(
        self, data: np.ndarray, root: int, segment_bytes: int, among: Sequence[int] | None = None
    ) -> None:
        """Broadcast `data` in chunks along a chain or tree of ranks that starts at `root`.

        Each rank receives a chunk from its predecessor and forwards it while later ones arrive.
        """
        segments = [data[at : at + segment_bytes] for at in range(0, data.size, segment_bytes)]
        source, destinations = self.topology.broadcast_chain_neighbors(
            self.rank, root, among, len(segments)
        )

        receiving: deque[AsyncOpHandle] = deque()
        sending: deque[AsyncOpHandle] = deque()
        max_sending = _SEGMENTS_IN_FLIGHT * len(destinations)
        for index, segment in enumerate(segments):
            if source is not None:  # the root has all segments already
                # Post the next receives early, so that the link stays busy during the forwarding.
                first_unposted = index + len(receiving)
                for later in segments[first_unposted : index + _SEGMENTS_IN_FLIGHT]:
                    receiving.append(self.irecv_broadcast_chunk(later, source))
                receiving.popleft().wait()  # the oldest receive is that of `segment`

            for dest in destinations:
                sending.append(self.isend_broadcast_chunk(segment, dest))
            while len(sending) > max_sending:
                sending.popleft().wait()
        for handle in sending:
            handle.wait()
