"""The `Communicator` implementation for ranks that `run_threads` simulates as threads."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, ReduceOp, TrafficCounter
from hpctrain.transport.communicator_base import (
    CommunicatorBase,
    as_uint8_view,
    check_contiguous_array,
    check_reduce_op_and_dtype,
    check_send_recv_buffers,
    time_communication,
)
from hpctrain.transport.threads.rank_thread_scheduler import RankThreadScheduler
from hpctrain.transport.topology import Topology

_Compute = Callable[[list[Any]], Any]
_Message = tuple[int, np.ndarray]

_RELAY_TAG = -1
_UFUNCS: dict[ReduceOp, np.ufunc] = {"sum": np.add, "max": np.maximum, "min": np.minimum}


@dataclass
class _PendingCollective:
    """An unfinished collective among simulated ranks: each rank's input, and the shared result."""

    name: str
    inputs: dict[int, Any] = field(default_factory=dict)
    result: Any = None
    done: bool = False


@dataclass
class _PostedSendOrRecv:
    """A posted send or receive between simulated ranks, which waits for its matching call."""

    buffer: np.ndarray
    done: bool = False
    error: str = ""


_Queues = dict[tuple[int, int, int], deque[_PostedSendOrRecv]]
"""Posted messages in posting order, keyed by (source, destination, tag)."""


@dataclass
class SharedThreadCommState:
    """State shared by the simulated ranks of one communicator: pending collectives and messages."""

    scheduler: RankThreadScheduler
    topology: Topology
    world_ranks: tuple[int, ...]
    collectives: dict[int, _PendingCollective] = field(default_factory=dict)
    sends: _Queues = field(default_factory=dict)
    receives: _Queues = field(default_factory=dict)


_Placement = dict[int, tuple[SharedThreadCommState, int]]
"""For each rank of a split, its new group and its rank in that group."""


class _SimulatedRequest:
    """Stand-in for an MPI request among ranks that are simulated as threads.

    The operation completes when the other ranks make their matching calls.
    """

    def __init__(
        self,
        comm: ThreadCommunicator,
        ready: Callable[[], bool],
        describe: Callable[[], str],
        message: _PostedSendOrRecv | None = None,
        ledger: TrafficCounter | None = None,
    ) -> None:
        self._comm = comm
        self._ready = ready
        self._describe = describe
        self._message = message
        self._ledger = comm.ledger if ledger is None else ledger

    def test(self) -> bool:
        self._comm.yield_to_other_ranks(polls=not self._ready())
        done = self._ready()
        if done:
            self._raise_if_failed()
        return done

    def wait(self) -> None:
        with time_communication(self._ledger):
            self._comm.block_until_ready(self._ready, self._describe)
        self._raise_if_failed()

    def _raise_if_failed(self) -> None:
        if self._message is not None and self._message.error:
            raise ValueError(self._message.error)


class ThreadCommunicator(CommunicatorBase):
    """Communicator among ranks that are simulated as threads of this process."""

    any_thread = False
    is_simulated = True
    algorithm = "sum in rank order"

    def __init__(self, group: SharedThreadCommState, rank: int, ledger: TrafficCounter) -> None:
        self.rank = rank
        self.size = group.topology.size
        self.topology = group.topology
        self.ledger = ledger
        self._group = group
        self._calls = 0
        self._untimed = TrafficCounter()

    def yield_to_other_ranks(self, *, polls: bool = False) -> None:
        """Pause this simulated rank's thread, so that the other ranks can run. Local.

        If the scheduler switches ranks only when one waits, this does nothing unless `polls` is
        True.
        """
        self._group.scheduler.yield_to_other_ranks(self._group.world_ranks[self.rank], polls=polls)

    def block_until_ready(self, ready: Callable[[], bool], describe: Callable[[], str]) -> None:
        """Block this rank until `ready()` is true, running the other ranks meanwhile. Local."""
        self._group.scheduler.block_rank_until(self._group.world_ranks[self.rank], ready, describe)

    def barrier(self) -> None:
        self.simulate_collective("barrier", None, lambda inputs: None)

    def allreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> None:
        self._start_allreduce("allreduce", buffer, op).wait()

    def iallreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> AsyncOpHandle:
        return self._start_allreduce("iallreduce", buffer, op)

    def iallgather(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        check_send_recv_buffers(send, recv, size=self.size, op="iallgather")
        self._count_allgather_bytes([send.nbytes] * self.size)

        def gather(inputs: list[tuple[np.ndarray, np.ndarray]]) -> None:
            parts = [part.reshape(-1).copy() for part, _ in inputs]
            for _, target in inputs:
                np.concatenate(parts, out=target.reshape(-1))

        name = f"iallgather of {send.size} {send.dtype}"
        handle, _ = self._start_collective(name, (send, recv), gather)
        return handle

    def ialltoall(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        check_send_recv_buffers(send, recv, size=self.size, op="ialltoall")
        self._count_alltoall_bytes(send.nbytes)

        def exchange(inputs: list[tuple[np.ndarray, np.ndarray]]) -> None:
            sent = [part.reshape(self.size, -1).copy() for part, _ in inputs]
            for rank, (_, target) in enumerate(inputs):
                np.concatenate([part[rank] for part in sent], out=target.reshape(-1))

        name = f"ialltoall of {send.size} {send.dtype}"
        handle, _ = self._start_collective(name, (send, recv), exchange)
        return handle

    def reduce_scatter(self, buffer: np.ndarray) -> None:
        check_reduce_op_and_dtype(buffer, "sum")

        def reduce(inputs: list[np.ndarray]) -> None:
            total = inputs[0].copy()
            for part in inputs[1:]:
                total += part
            for (start, stop), target in zip(bounds, inputs, strict=True):
                target.reshape(-1)[start:stop] = total.reshape(-1)[start:stop]

        bounds = self._shard_and_count_bytes(buffer)
        self.simulate_collective(f"reduce_scatter of {buffer.size} {buffer.dtype}", buffer, reduce)

    def allgather(self, buffer: np.ndarray) -> None:
        check_contiguous_array(buffer)

        def gather(inputs: list[np.ndarray]) -> None:
            pairs = zip(inputs, bounds, strict=True)
            joined = np.concatenate([part.reshape(-1)[start:stop] for part, (start, stop) in pairs])
            for target in inputs:
                target.reshape(-1)[:] = joined

        bounds = self._shard_and_count_bytes(buffer)
        self.simulate_collective(f"allgather of {buffer.size} {buffer.dtype}", buffer, gather)

    def _shard_and_count_bytes(self, buffer: np.ndarray) -> list[tuple[int, int]]:
        """Return the (start, stop) of every rank's shard of `buffer`.

        The bytes that a ring collective would send for these shards are added to the traffic
        statistics.
        """
        bounds = [shard_bounds(buffer.size, rank, self.size) for rank in range(self.size)]
        nbytes = [(stop - start) * buffer.itemsize for start, stop in bounds]
        self._count_allgather_bytes(nbytes)
        return bounds

    def allgather_bytes(self, payload: bytes) -> list[bytes]:
        parts: list[bytes] = self.simulate_collective("allgather_bytes", bytes(payload), list)
        self._count_allgather_bytes([8] * self.size)  # MPI gathers the int64 lengths first
        self._count_allgather_bytes(list(map(len, parts)))
        return list(parts)

    def isend(self, buffer: np.ndarray, dest: int, tag: int = 0) -> AsyncOpHandle:
        self.yield_to_other_ranks()
        return self._start_send(buffer, dest, tag)

    def irecv(self, buffer: np.ndarray, source: int, tag: int = 0) -> AsyncOpHandle:
        self.yield_to_other_ranks()
        return self._start_recv(buffer, source, tag)

    def isend_broadcast_chunk(self, buffer: np.ndarray, dest: int) -> AsyncOpHandle:
        return self._start_send(buffer, dest, _RELAY_TAG, self._untimed)

    def irecv_broadcast_chunk(self, buffer: np.ndarray, source: int) -> AsyncOpHandle:
        return self._start_recv(buffer, source, _RELAY_TAG, self._untimed)

    def split(self, color: int | None, key: int = 0) -> ThreadCommunicator | None:
        def make_groups(inputs: list[tuple[int | None, int]]) -> _Placement:
            placement: _Placement = {}
            for chosen in {value for value, _ in inputs if value is not None}:
                members = [rank for rank, (value, _) in enumerate(inputs) if value == chosen]
                members.sort(key=lambda rank: (inputs[rank][1], rank))  # by key, then by rank
                group = SharedThreadCommState(
                    self._group.scheduler,
                    self.topology.for_rank_subset(members),
                    tuple(self._group.world_ranks[rank] for rank in members),
                )
                placement.update({rank: (group, index) for index, rank in enumerate(members)})
            return placement

        assignment = self.simulate_collective("split", (color, key), make_groups).get(self.rank)
        if assignment is None:
            return None
        group, rank = assignment
        return ThreadCommunicator(group, rank, self.ledger)

    def window(self, nbytes: int) -> ThreadSharedMemoryWindow:
        self._check_single_node()
        slices = self.simulate_collective(
            "window", nbytes, lambda ns: [np.zeros(n, np.uint8) for n in ns]
        )
        return ThreadSharedMemoryWindow(self, slices)

    def mailbox(self) -> ThreadMailbox:
        boxes = self.simulate_collective("mailbox", None, lambda inputs: [deque() for _ in inputs])
        return ThreadMailbox(self, boxes)

    def _start_allreduce(self, name: str, buffer: np.ndarray, op: ReduceOp) -> AsyncOpHandle:
        check_reduce_op_and_dtype(buffer, op)
        self._count_collective_bytes(self.topology.ring_allreduce_bytes(self.rank, buffer.nbytes))

        def reduce(inputs: list[np.ndarray]) -> None:
            total = inputs[0].copy()
            for part in inputs[1:]:
                _UFUNCS[op](total, part, out=total)
            for target in inputs:
                target[...] = total

        name += f"({op}) of {buffer.size} {buffer.dtype}"
        handle, _ = self._start_collective(name, buffer, reduce)
        return handle

    def simulate_collective(self, name: str, contribution: Any, compute: _Compute) -> Any:
        """Simulate a blocking collective among the threads that act as ranks. Collective.

        Once all ranks have called it, `compute` is applied once to the list of their contributions,
        and every rank gets its result.
        """
        handle, call = self._start_collective(name, contribution, compute)
        handle.wait()
        return call.result

    def _start_collective(
        self, name: str, contribution: Any, compute: _Compute
    ) -> tuple[AsyncOpHandle, _PendingCollective]:
        self.yield_to_other_ranks()
        number = self._calls
        self._calls += 1
        calls = self._group.collectives
        call = calls.setdefault(number, _PendingCollective(name))
        if call.name != name:
            others = ", ".join(map(str, sorted(call.inputs)))
            raise RuntimeError(
                f"ranks call different collectives (call {number} of this communicator): rank "
                f"{self.rank} {name}, rank(s) {others} {call.name}"
            )
        call.inputs[self.rank] = contribution
        if len(call.inputs) == self.size:
            call.result = compute([call.inputs[rank] for rank in range(self.size)])
            call.done = True
            del calls[number]

        def describe() -> str:
            missing = [rank for rank in range(self.size) if rank not in call.inputs]
            return f"in {name} (call {number}) for rank(s) {', '.join(map(str, missing))}"

        return _SimulatedRequest(self, lambda: call.done, describe), call

    def _start_send(
        self, buffer: np.ndarray, dest: int, tag: int, ledger: TrafficCounter | None = None
    ) -> AsyncOpHandle:
        message = self._make_p2p_message(buffer, dest)
        self.count_p2p_bytes_sent(dest, buffer.nbytes)
        key = (self.rank, dest, tag)
        if partner := _pop_matching_message(self._group.receives, key):
            _deliver_message(message, partner)
        else:
            self._group.sends.setdefault(key, deque()).append(message)
        label = f"for rank {dest} to receive {buffer.nbytes} bytes (tag {tag})"
        return _SimulatedRequest(self, lambda: message.done, lambda: label, ledger=ledger)

    def _start_recv(
        self, buffer: np.ndarray, source: int, tag: int, ledger: TrafficCounter | None = None
    ) -> AsyncOpHandle:
        message = self._make_p2p_message(buffer, source)
        key = (source, self.rank, tag)
        if partner := _pop_matching_message(self._group.sends, key):
            _deliver_message(partner, message)
        else:
            self._group.receives.setdefault(key, deque()).append(message)
        label = f"for {buffer.nbytes} bytes from rank {source} (tag {tag})"
        return _SimulatedRequest(self, lambda: message.done, lambda: label, message, ledger)

    def _make_p2p_message(self, buffer: np.ndarray, peer: int) -> _PostedSendOrRecv:
        check_contiguous_array(buffer)
        if not 0 <= peer < self.size:
            raise ValueError(f"ranks of this communicator are 0 to {self.size - 1}; got {peer}")
        return _PostedSendOrRecv(as_uint8_view(buffer))


def _pop_matching_message(queues: _Queues, key: tuple[int, int, int]) -> _PostedSendOrRecv | None:
    queue = queues.get(key)
    return queue.popleft() if queue else None


def _deliver_message(sent: _PostedSendOrRecv, received: _PostedSendOrRecv) -> None:
    if sent.buffer.size == received.buffer.size:
        received.buffer[...] = sent.buffer
    else:
        received.error = (
            f"a message must fill its buffer exactly: {sent.buffer.size} bytes arrived for a "
            f"buffer of {received.buffer.size}"
        )
    sent.done = received.done = True


class ThreadSharedMemoryWindow:
    """Stand-in for an MPI shared-memory window among ranks that are simulated as threads.

    Threads share their memory anyway, so it consists of ordinary arrays.

    Args:
        comm: The ranks that share the memory.
        slices: One array per rank.
    """

    def __init__(self, comm: ThreadCommunicator, slices: list[np.ndarray]) -> None:
        self.slices: Sequence[np.ndarray] = slices
        self._comm = comm

    def fence(self) -> None:
        self._comm.simulate_collective("window fence", None, lambda inputs: None)

    def close(self) -> None:
        self._comm.simulate_collective("window close", None, lambda inputs: None)
        self.slices = []


class ThreadMailbox:
    """Message queue between simulated ranks, in which a message arrives as soon as it is posted.

    Args:
        comm: The ranks that exchange messages.
        boxes: One queue of (source, payload) per rank.
    """

    def __init__(self, comm: ThreadCommunicator, boxes: list[deque[_Message]]) -> None:
        self._comm = comm
        self._boxes = boxes

    def post(self, dest: int, payload: np.ndarray) -> None:
        self._comm.yield_to_other_ranks(polls=True)
        check_contiguous_array(payload)
        self._comm.count_p2p_bytes_sent(dest, payload.nbytes)
        self._boxes[dest].append((self._comm.rank, as_uint8_view(payload).copy()))

    def poll(self) -> list[_Message]:
        self._comm.yield_to_other_ranks(polls=True)
        return self._pop_received_messages()

    def drain(self) -> list[_Message]:
        self._comm.simulate_collective("mailbox drain", None, lambda inputs: None)
        return self._pop_received_messages()

    def _pop_received_messages(self) -> list[_Message]:
        box = self._boxes[self._comm.rank]
        arrived = list(box)
        box.clear()
        return arrived
