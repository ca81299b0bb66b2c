"""Blocking collectives on tensors of any device: over NCCL where it can run, and else over MPI.

A communicator takes GPU memory, so a process group that has the right ranks, such as DDP's, is
borrowed. The other NCCL groups stand alone, as those of torchft do. They cannot be subgroups of
torch's default group, which holds only one replica in a configured run, and only one node after
`node_mesh`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from hpctrain.errors import RendezvousTimeoutError, UsageError, warn_user
from hpctrain.transport import gpu_assignment, nccl_reducer
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.watchdog import mark_gpu_wait
from hpctrain.transport.group_timeouts import NO_TIMEOUT_S, chosen_timeout_s
from hpctrain.transport.half_allreduce import tensor_as_uint8
from hpctrain.transport.pinned_memory import empty_host_buffer

BACKEND_ENV = "HPCTRAIN_SYNC_BACKEND"
"""Environment variable; "mpi" keeps synchronization rounds and custom exchanges away from NCCL."""
_STAGED_ELEMENTS = 1 << 24
"""The length of the blocks in which a GPU vector passes through pinned host memory."""
_RENDEZVOUS_TIMEOUT_S = 1800.0
_WATCHDOG_LEAD_S = 60.0
"""NCCL's timeout is extended by this much, so that the watchdog acts before NCCL raises SIGABRT."""


def stage_on_host(vector_N: Tensor) -> Iterator[Tensor]:
    """Yield a GPU vector in pinned blocks that are copied back, and a CPU vector itself. Local."""
    if vector_N.is_cpu:
        yield vector_N
        return
    with torch.cuda.device(vector_N.device):
        length = min(len(vector_N), _STAGED_ELEMENTS)
        host_B = empty_host_buffer([length], vector_N.dtype, vector_N.device)
    for block in vector_N.split(_STAGED_ELEMENTS):
        yield host_B[: len(block)].copy_(block)
        block.copy_(host_B[: len(block)])


class TensorCollectives:
    """Communicates contiguous tensors over MPI, with GPU tensors staged on the host."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm

    def allreduce(self, vector_N: Tensor) -> None:
        """Sum a float32 or float64 vector over the ranks, in place. Collective."""
        if self.comm.size > 1:
            for block in stage_on_host(vector_N):
                self.comm.allreduce(block.numpy())

    def broadcast(self, vector_N: Tensor, root: int) -> None:
        """Overwrite a vector with that of rank `root`. Collective."""
        if self.comm.size > 1 and len(vector_N):
            for block in stage_on_host(vector_N):
                self.comm.broadcast(tensor_as_uint8(block), root)

    def all_gather(self, pieces: Sequence[tuple[int, Tensor]]) -> None:
        """Broadcast the vector of each (owner, vector) pair from its owner. Collective."""
        comm = self.comm
        handles = []
        for owner, vector_N in pieces:
            if not vector_N.is_cpu or comm.topology.n_nodes > 1:
                self.broadcast(vector_N, owner)
                continue
            # Within a node, all ranks copy at the same time instead of waiting in a chain.
            for block in map(tensor_as_uint8, vector_N.split(_STAGED_ELEMENTS)):
                if owner == comm.rank:
                    peers = [peer for peer in range(comm.size) if peer != owner]
                    handles += [comm.isend(block, peer) for peer in peers]
                else:
                    handles.append(comm.irecv(block, owner))
        for handle in handles:
            handle.wait()

    def exchange_rows(
        self, rows: Tensor, send_counts: list[int], receive_counts: list[int]
    ) -> Tensor:
        """Send each rank its number of rows, and return those received, by rank. Collective."""
        shape = sum(receive_counts), *rows.shape[1:]
        received = torch.empty(shape, dtype=rows.dtype, device="cpu")
        incoming = received.split(receive_counts)
        outgoing = rows.cpu().split(send_counts)

        handles = []
        for source, part in enumerate(incoming):
            if len(part):
                handles.append(self.comm.irecv(tensor_as_uint8(part.view(-1)), source))
        for dest, part in enumerate(outgoing):
            if len(part):
                handles.append(self.comm.isend(tensor_as_uint8(part.view(-1)), dest))
        for handle in handles:
            handle.wait()
        return received.to(rows.device)


class NcclCollectives(TensorCollectives):
    """Communicates GPU tensors over NCCL, in the order of the current stream.

    Construction is collective, and opens the connections.

    Args:
        comm: The ranks.
        device: The GPU of the tensors.
        borrowed: A process group of these ranks, to use in place of a new one.
    """

    def __init__(
        self, comm: Communicator, device: torch.device, borrowed: dist.ProcessGroup | None = None
    ) -> None:
        super().__init__(comm)
        self._device = device
        self._is_borrowed = borrowed is not None
        with torch.cuda.device(device):
            self._group: Any = _create_process_group(comm) if borrowed is None else borrowed
            # NCCL connects the ranks only in their first collective.
            self._group.allreduce([torch.zeros(1, device=device)]).wait()

    def allreduce(self, vector_N: Tensor) -> None:
        if vector_N.is_cpu or not self._agree_on_group():
            super().allreduce(vector_N)
        elif len(vector_N):
            self._group.allreduce([vector_N]).wait()
            mark_gpu_wait(self._device)
            self._count(self.comm.topology.ring_allreduce_bytes(self.comm.rank, vector_N.nbytes))

    def broadcast(self, vector_N: Tensor, root: int) -> None:
        if vector_N.is_cpu or not self._agree_on_group():
            super().broadcast(vector_N, root)
        elif len(vector_N):
            self._group.broadcast(vector_N, root).wait()
            mark_gpu_wait(self._device)
            # NCCL does not report its route, so count the bytes of a chain.
            topology = self.comm.topology
            _, destinations = topology.broadcast_chain_neighbors(self.comm.rank, root)
            for dest in destinations:
                self._count(topology.intra_inter_node_bytes(self.comm.rank, dest, vector_N.nbytes))

    def exchange_rows(
        self, rows: Tensor, send_counts: list[int], receive_counts: list[int]
    ) -> Tensor:
        if rows.is_cpu or not self._agree_on_group():
            return super().exchange_rows(rows, send_counts, receive_counts)
        received = rows.new_empty(sum(receive_counts), *rows.shape[1:])
        # This is one batch of sends and receives. torch's `send` would add a communicator per pair.
        self._group.alltoall_base(received, rows, receive_counts, send_counts).wait()
        mark_gpu_wait(self._device)
        row_bytes = rows.shape[1:].numel() * rows.element_size()
        topology = self.comm.topology
        for dest, count in enumerate(send_counts):
            self._count(topology.intra_inter_node_bytes(self.comm.rank, dest, count * row_bytes))
        return received

    def close(self) -> None:
        """Destroy the NCCL communicator, unless borrowed; later calls use MPI. Collective."""
        with torch.cuda.device(self._device):
            torch.cuda.synchronize(self._device)
            self.comm.barrier()
            # Before torch 2.7, the process group's destructor shuts it down.
            if not self._is_borrowed and hasattr(self._group, "shutdown"):
                self._group.shutdown()
            self.comm.barrier()  # rank 0 must serve the TCP store until all ranks are done
            self._group = None

    def _agree_on_group(self) -> bool:
        """Return True if all ranks still have the process group. Collective if it is borrowed.

        A script may destroy its groups before hpctrain's final average. This also makes ranks wait
        for a late one in MPI, where the watchdog names it before the group's timeout can abort.
        """
        if self._is_borrowed and self._group is not None:
            is_destroyed = not _list_members(self._group)
            n_destroyed = np.array([is_destroyed], np.int64)
            self.comm.allreduce(n_destroyed)
            if n_destroyed[0]:
                self._group = None
        return self._group is not None

    def _count(self, sent: tuple[int, int]) -> None:
        """Add (intra-node, inter-node) bytes to the traffic statistics. Local."""
        intra, inter = sent
        self.comm.ledger.add(intra=intra, inter=inter, source="formula")


class CollectivesPool:
    """Provides the collectives of subsets of the ranks, with one NCCL group for each subset.

    Construction is collective.

    Args:
        comm: All ranks.
        device: The device of this rank's tensors.
        allows_nccl: False if the user has chosen MPI.
        replica_group: The process group of DDP or FSDP. It may be borrowed, like the default group.
        staging: Says who copies what through the host, in the warning that NCCL cannot run.

    Raises:
        UsageError: HPCTRAIN_SYNC_BACKEND has an unknown value.
    """

    def __init__(
        self,
        comm: Communicator,
        device: torch.device,
        *,
        allows_nccl: bool = True,
        replica_group: dist.ProcessGroup | None = None,
        staging: str = "synchronization rounds copy the parameters",
    ) -> None:
        self._replica_group = replica_group
        self.device = device
        self._rank = comm.rank
        self._groups: dict[tuple[int, ...], NcclCollectives] = {}
        self._uses_nccl = False
        has_use_for_nccl = device.type != "cpu" and comm.size > 1
        if allows_nccl and has_use_for_nccl and not _wants_mpi(comm):
            obstacle = _find_nccl_obstacle(comm, device)
            self._uses_nccl = not obstacle
            if obstacle and comm.rank == 0 and not comm.is_simulated:
                warn_user(
                    f"warning: {staging} through host memory, "
                    f"because {obstacle}. Set {BACKEND_ENV}=mpi if that is intended"
                )

    def connect(self, comm: Communicator) -> TensorCollectives:
        """Return the collectives of these ranks. Collective over them."""
        if not self._uses_nccl or comm.size == 1:
            return TensorCollectives(comm)
        ranks = tuple(comm.allgather_json(self._rank))
        if ranks not in self._groups:
            borrowed = self._find_group_to_borrow(comm)
            self._groups[ranks] = NcclCollectives(comm, self.device, borrowed)
        return self._groups[ranks]

    def _find_group_to_borrow(self, comm: Communicator) -> dist.ProcessGroup | None:
        """Return an existing process group of these ranks, to save GPU memory. Collective."""
        for group in (self._replica_group, dist.group.WORLD):
            if _connects(group, comm):
                return group
        return None

    def close(self) -> None:
        """Destroy the NCCL groups. Collective."""
        while self._groups:
            _, collectives = self._groups.popitem()
            collectives.close()


class LazyCollectivesPool:
    """Creates a `CollectivesPool` at its first use, since most exchanges need none.

    Attributes:
        replica_group: See `CollectivesPool`.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._pool: CollectivesPool | None = None
        self.replica_group: dist.ProcessGroup | None = None

    def connect(self, comm: Communicator, device: torch.device) -> TensorCollectives:
        """Return the collectives of `comm`. Collective over all ranks of the pool."""
        if self._pool is None:
            self._pool = CollectivesPool(
                self._comm,
                device,
                replica_group=self.replica_group,
                staging="the exchange copies its tensors",
            )
        return self._pool.connect(comm)

    def close(self) -> None:
        """Destroy the NCCL groups. Collective."""
        if self._pool is not None:
            self._pool.close()


def _list_members(group: dist.ProcessGroup) -> list[int]:
    """Return a group's ranks in torch.distributed, or none if it has been destroyed. Local."""
    try:
        return dist.get_process_group_ranks(group)
    except KeyError:
        return []


def _connects(group: dist.ProcessGroup | None, comm: Communicator) -> bool:
    """Return True if a process group has NCCL and the ranks of `comm`, in order. Collective."""
    members = []
    if group is not None and group.rank() == comm.rank:
        members = _list_members(group)
    fits = len(members) == comm.size and "nccl" in dist.get_backend_config(group)
    # The ranks may hold different, disjoint groups. Equal first members prove that it is one group.
    first_member = members[0] if fits else None
    first_members = set(comm.allgather_json(first_member))
    return fits and len(first_members) == 1


def _wants_mpi(comm: Communicator) -> bool:
    """Return True if any rank's environment chooses MPI. Collective."""
    own_choice = os.environ.get(BACKEND_ENV, "").lower() or "auto"
    choices = set(comm.allgather_json(own_choice))
    unknown = choices - {"auto", "mpi"}
    if unknown:
        raise UsageError(f'{BACKEND_ENV} is "{min(unknown)}"; set it to "auto" or "mpi"')
    return "mpi" in choices


def _find_nccl_obstacle(comm: Communicator, device: torch.device) -> str:
    """Return why NCCL cannot connect these ranks, or "". Collective."""
    has_nccl = dist.is_available() and dist.is_nccl_available()
    if not all(comm.allgather_json(has_nccl)):
        return "this torch has no NCCL"
    gpus = comm.allgather_json(gpu_assignment.unique_gpu_id(device.index or 0))
    distinct = set(zip(comm.topology.hosts, gpus, strict=True))
    if len(distinct) < comm.size or not all(map(gpu_assignment.is_non_mig_gpu, gpus)):
        return "NCCL needs a whole GPU for each rank"
    return ""


def _create_process_group(comm: Communicator) -> Any:
    """Create an NCCL process group that torch.distributed does not know. Collective."""
    try:
        store = nccl_reducer.create_tcp_store(comm, _RENDEZVOUS_TIMEOUT_S)
    except RendezvousTimeoutError as error:
        remedy = f"With {BACKEND_ENV}=mpi, rounds and custom exchanges do without NCCL"
        raise RendezvousTimeoutError(f"{error}. {remedy}") from error
    # Unless the user has set a timeout, only the watchdog applies one. It counts from when the last
    # rank enters a collective, whereas NCCL would count from the first.
    chosen_s = chosen_timeout_s()
    if chosen_s:
        timeout = timedelta(seconds=chosen_s + _WATCHDOG_LEAD_S)
    else:
        timeout = timedelta(seconds=NO_TIMEOUT_S)
    backend: Any = dist.ProcessGroupNCCL  # its stub lacks this constructor
    return backend(store, comm.rank, comm.size, timeout=timeout)
