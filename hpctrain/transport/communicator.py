"""Protocols for communication between ranks, and a counter of the bytes and time it takes.

`Communicator` (MPI, threads) moves numpy buffers between ranks. `DenseReducer` (MPI, Horovod, NCCL,
threads) all-reduces gradient buckets while the backward pass still runs. `TwoLevelGpuCollectives`
(NCCL) moves GPU tensors for exchanges that do their own reduction. Exchanges and synchronization
methods use only these protocols, and never import MPI or Horovod.

Buffers are C-contiguous numpy arrays on the host; pass a torch CPU tensor as `tensor.numpy()` (no
copy). Reductions accept float32, float64, int32, int64 and uint8. Send float16 and bfloat16 as
bytes (`tensor.view(torch.uint8).numpy()`), because MPI libraries either refuse to add them or add
them wrongly.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np

from hpctrain.transport.topology import Topology

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    import torch

ReduceOp = Literal["sum", "max", "min"]
BytesSource = Literal["counted", "formula", "link"]
"""Origin of a byte count. counted: added up at each send call; formula: computed from the published
formula of the algorithm that a library runs; link: read from the network interface.
"""


@dataclass
class TrafficCounter:
    """Counter of the bytes that this rank sent and the seconds it spent communicating.

    A communicator shares its counter with all that are split from it. `source` tells how the bytes
    were obtained: "counted" if all were counted at send calls, and "formula" once any were
    estimated from the algorithm of a collective.
    """

    bytes_sent_intra: int = 0
    bytes_sent_inter: int = 0
    seconds: float = 0.0
    source: BytesSource = "counted"

    def add(
        self, *, intra: int = 0, inter: int = 0, seconds: float = 0.0, source: BytesSource
    ) -> None:
        """Add bytes sent within the node, bytes sent to other nodes, and time spent. Local."""
        self.bytes_sent_intra += intra
        self.bytes_sent_inter += inter
        self.seconds += seconds
        if source == "formula":
            self.source = "formula"

    def move_bytes_to(self, other: TrafficCounter, seconds: float = 0.0) -> None:
        """Add the bytes counted here, and `seconds`, to `other`; then count bytes from zero."""
        intra = self.bytes_sent_intra
        inter = self.bytes_sent_inter
        other.add(intra=intra, inter=inter, seconds=seconds, source=self.source)
        self.bytes_sent_intra = self.bytes_sent_inter = 0


class AsyncOpHandle(Protocol):
    """Handle of a non-blocking communication call, like an MPI request.

    The call's buffers must not be touched until it completes.
    """

    def test(self) -> bool:
        """Return whether the non-blocking call has completed, like MPI_Test. Local."""

    def wait(self) -> None:
        """Block until the non-blocking call has completed, like MPI_Wait. Local."""


class SharedMemoryWindow(Protocol):
    """Shared memory that all ranks of a node read and write directly, with one slice per rank."""

    slices: Sequence[np.ndarray]
    """uint8 arrays, one per rank of the communicator, aliasing the same physical memory."""

    def fence(self) -> None:
        """Act as a barrier that makes earlier shared-memory writes visible to all. Collective."""

    def close(self) -> None:
        """Free the shared memory; the slices must not be used afterwards. Collective."""


class AsyncMailbox(Protocol):
    """Non-blocking message queue between ranks that needs no matching receive calls.

    Asynchronous training methods, such as the parameter server, use it. Messages from one source
    arrive in the order in which they were sent.
    """

    def post(self, dest: int, payload: np.ndarray) -> None:
        """Send a copy of `payload` to rank `dest` without blocking; it arrives as uint8. Local."""

    def poll(self) -> list[tuple[int, np.ndarray]]:
        """Return the messages that have arrived since the last call, without blocking. Local.

        Each message is a pair of the source rank and the payload as a uint8 array.
        """

    def drain(self) -> list[tuple[int, np.ndarray]]:
        """Wait for all messages that are still on their way to this rank, and return them.

        That covers every message that was posted before any rank made this call. Collective.
        """


class Communicator(Protocol):
    """A group of ranks with MPI-style collective and point-to-point operations.

    Every method is collective over the group, in call order, unless it is marked Local.
    """

    rank: int
    size: int
    topology: Topology
    """Node placement of this communicator's ranks, by their rank numbers in it."""
    ledger: TrafficCounter
    any_thread: bool
    """True if any thread may use this communicator while other threads use other ones."""
    is_simulated: bool
    """True if the ranks take turns in one process, so that their times cannot be compared."""

    @property
    def algorithm(self) -> str:
        """Human-readable name of the all-reduce algorithm, as far as the library reveals it."""

    def barrier(self) -> None: ...

    def allreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> None:
        """All-reduce `buffer` in place; the result is bitwise identical on all ranks."""

    def iallreduce(self, buffer: np.ndarray, op: ReduceOp = "sum") -> AsyncOpHandle:
        """Start a non-blocking in-place all-reduce of `buffer`, and return its handle."""

    def iallgather(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        """Start a non-blocking all-gather of every rank's `send` into `recv`, in rank order.

        `recv` has size * send.size elements.
        """

    def ialltoall(self, send: np.ndarray, recv: np.ndarray) -> AsyncOpHandle:
        """Start a non-blocking all-to-all of equally long slices.

        Slice j of `send` goes to rank j, and slice i of `recv` comes from rank i.
        """

    def reduce_scatter(self, buffer: np.ndarray) -> None:
        """Sum `buffer` over all ranks in place, leaving each rank only its shard of the sum.

        A rank's shard is the contiguous slice that `state.shard_bounds` assigns to it. The rest of
        the buffer is undefined afterwards.
        """

    def allgather(self, buffer: np.ndarray) -> None:
        """All-gather in place: copy each rank's shard of `buffer` to all other ranks.

        A rank's shard is the contiguous slice that `state.shard_bounds` assigns to it.
        """

    def allgather_bytes(self, payload: bytes) -> list[bytes]:
        """Return the byte strings of all ranks in rank order; their lengths may differ, or be 0."""

    def broadcast(
        self,
        buffer: np.ndarray,
        root: int,
        segment_bytes: int = 1 << 20,
        *,
        among: Sequence[int] | None = None,
    ) -> None:
        """Broadcast `buffer` in place from rank `root` to all other ranks.

        The buffer is pipelined in segments along a chain of one rank per node, and from that rank
        along a chain within its node. So it enters each node only once. A buffer that is short for
        the number of nodes follows a tree. With `among`, only those ranks make the call.
        """

    def broadcast_bytes(self, payload: bytes | None, root: int) -> bytes:
        """Broadcast a byte string from rank `root` and return it; the other ranks pass None."""

    def allgather_json(self, value: Any) -> list[Any]:
        """All-gather a JSON-serializable value, in rank order. Tuples arrive as lists."""

    def broadcast_json(self, value: Any, root: int = 0) -> Any:
        """Broadcast a JSON-serializable value from `root`; the others' values are ignored."""

    def isend(self, buffer: np.ndarray, dest: int, tag: int = 0) -> AsyncOpHandle:
        """Start a non-blocking send of `buffer` to rank `dest`. Local."""

    def irecv(self, buffer: np.ndarray, source: int, tag: int = 0) -> AsyncOpHandle:
        """Start a non-blocking receive from `source`, which must fill `buffer` exactly. Local."""

    def isend_irecv(
        self, sends: Mapping[int, np.ndarray], receives: Mapping[int, np.ndarray], tag: int = 0
    ) -> AsyncOpHandle:
        """Start `isend` and `irecv` for these buffers, by peer, and return one handle. Local."""

    def split(self, color: int | None, key: int = 0) -> Communicator | None:
        """Split into one communicator per `color`, with ranks ordered by (key, rank).

        A rank that passes None joins none and gets None.
        """

    def split_by(self, groups: Sequence[int], order: Sequence[int] | None = None) -> Communicator:
        """Split into one communicator per group, from a group assignment that all ranks know.

        Args:
            groups: The group number of each rank.
            order: Each rank's sort key within its group; None orders by rank.
        """

    def duplicate(self) -> Communicator:
        """Return an independent communicator of the same ranks, like MPI_Comm_dup."""

    def node(self) -> Communicator:
        """Return the communicator of the ranks on this node. Collective once, then cached."""

    def cross(self) -> Communicator:
        """Return the communicator of the ranks that have this rank's local rank, one per node.

        Collective once, then cached. With uneven nodes, higher local ranks exist on fewer nodes and
        have smaller communicators.
        """

    def window(self, nbytes: int) -> SharedMemoryWindow:
        """Allocate a shared-memory window with `nbytes` for this rank (may differ, or be 0).

        Raises:
            BackendError: The ranks are not all on one node, or /dev/shm has too little free space.
                This is checked before the allocation, and the message gives the free space.
        """

    def mailbox(self) -> AsyncMailbox: ...


class DenseReducer(Protocol):
    """Interface of a backend that sums uncompressed gradient buckets over the ranks.

    As in DDP, the all-reduces overlap with the backward pass. Buckets are numbered 0..n-1, and
    every rank starts every bucket once per step in that order.
    """

    name: str
    """The backend: "horovod", "mpi", "nccl" or "threads"."""
    algorithm: str
    """The all-reduce algorithm, as far as known, such as "ring >= 1 MiB (Open MPI tuned)"."""

    @property
    def awaited_bucket_index(self) -> int:
        """Index of the gradient bucket whose all-reduce is being waited for, or -1 if none.

        The watchdog thread reads it to report where a hung job is stuck.
        """

    def start_bucket_reduce(self, index: int, bucket: torch.Tensor) -> None:
        """Start the in-place all-reduce of a gradient bucket, a contiguous 1-D tensor.

        Returns immediately; the tensor must not be touched before `wait_for_all_buckets`.
        Collective.
        """

    def wait_for_all_buckets(self) -> None:
        """Wait until the all-reduces of all started gradient buckets are done. Collective."""

    def close(self) -> None:
        """Stop the all-reduce backend's threads and free its resources. Collective."""


class BucketwiseReducer(DenseReducer, Protocol):
    """Interface of a backend whose sums of CPU buckets can be awaited one by one."""

    def bucket_handle(self, index: int) -> AsyncOpHandle:
        """Return a handle that completes when this started bucket holds its sum. Local.

        Get the handle before `wait_for_all_buckets`, which must still end the step. Another thread
        may use the handle, also during and after that call. A backend without a thread for the
        bucket sums it when the handle is first used, which is then collective and blocks.
        """


class ReduceScatterReducer(DenseReducer, Protocol):
    """Interface of a backend that reduce-scatters gradient buckets, for a sharded optimizer.

    Each rank gets only its shard of the sum: the contiguous slice that `state.shard_bounds` assigns
    to it.
    """

    def all_gather(self, vectors: Sequence[torch.Tensor]) -> None:
        """Fill each vector in place with the shards that the other ranks hold. Collective.

        This distributes the parameters after each rank has updated its own shard.
        """


class GpuReducer(DenseReducer, Protocol):
    """Interface of a backend, such as NCCL, that all-reduces gradient buckets on the GPU.

    It also provides the collectives from which compressed all-reduces are built.
    """

    averages: bool
    """True if the all-reduce averages instead of summing. Initially False."""

    def warm_up_connections(self, buckets: Sequence[torch.Tensor]) -> None:
        """Open the connections needed to all-reduce these buckets, ahead of training.

        The buckets are not changed. Collective.
        """

    def make_two_level_collectives(self, groups: Sequence[Sequence[int]]) -> TwoLevelGpuCollectives:
        """Create the process groups for collectives within and across groups of ranks.

        The groups must be equally large and contain every rank once. Collective.
        """

    def make_group_collectives(
        self, groups: Sequence[Sequence[int]] | None = None
    ) -> GpuGroupCollectives:
        """Return the collectives within this rank's group, by default of all ranks. Collective."""


class GpuGroupCollectives(Protocol):
    """Enqueues in-place collectives of a group of ranks after the current stream's work."""

    rank: int
    size: int

    def start_all_reduce(self, vector: torch.Tensor) -> torch.distributed.Work:
        """Start to sum a vector over the group. Collective."""

    def start_reduce_scatter(self, vector: torch.Tensor) -> torch.distributed.Work:
        """Start to sum this rank's part of a vector that divides evenly. Collective."""

    def all_gather(self, vector: torch.Tensor) -> None:
        """Fill in the other ranks' parts of a vector that divides evenly. Collective."""


class TwoLevelGpuCollectives(Protocol):
    """GPU collectives for a hierarchical reduction over equally large groups of ranks.

    Each one runs either within a group (such as a node), or across the groups among ranks of the
    same local rank. All ranks pass tensors of the same shape. Every call is collective and is made
    inside `use_comm_stream()`, so the host does not wait for it.
    """

    group_index: int
    """Index of this rank's group."""
    n_groups: int
    """Number of groups."""
    local_rank: int
    """Index of this rank within its group."""
    group_size: int
    """Number of ranks in each group."""

    def use_comm_stream(self) -> AbstractContextManager[object]:
        """Return a context manager that enqueues GPU work on the communication stream.

        That work waits for what the current stream holds so far, and overlaps with what follows.
        """

    def wait_for_comm_stream(self) -> None:
        """Make the current stream wait for all work enqueued on the communication stream."""

    def reduce_scatter(self, full_N: torch.Tensor) -> torch.Tensor:
        """Sum a vector over the ranks of this rank's group, and return this rank's shard.

        The input has shape (group_size * n,), and the result (n,).
        """

    def start_all_to_all(
        self, rows_PN: torch.Tensor, send_counts: list[int], receive_counts: list[int]
    ) -> Callable[[], torch.Tensor]:
        """Start an all-to-all among the ranks that have the same local rank, one in each group.

        The counts give the number of rows that go to each group, and that come from each.

        Returns:
            A function that makes the current stream wait, and returns the result. Keep the input
            unchanged until it is called, and start no other collective.
        """

    def start_all_gather(self, rows_PN: torch.Tensor) -> Callable[[], torch.Tensor]:
        """Start an all-gather across the groups, and return a function that waits for its rows."""

    def all_gather_inside(self, rows_PN: torch.Tensor) -> torch.Tensor:
        """All-gather a matrix in this rank's group, and return all its rows in rank order."""
