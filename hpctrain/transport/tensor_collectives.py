"""Blocking collectives on tensors of any device: over NCCL where it can run, and else over MPI.

The NCCL groups stand alone, as those of torchft do. They cannot be subgroups of torch's default
group, which holds only one replica in a configured run, and only one node after `node_mesh`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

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
"""Environment variable; "mpi" keeps synchronization rounds away from NCCL."""
_STAGED_ELEMENTS = 1 << 24
_RENDEZVOUS_TIMEOUT_S = 1800.0
_WATCHDOG_LEAD_S = 60.0
"""Time by which the watchdog acts before NCCL, which would end the process by SIGABRT."""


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
    """Sums and broadcasts contiguous 1-D tensors over MPI, with GPU tensors staged on the host."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm

    def allreduce(self, vector_N: Tensor) -> None:
        """Sum a float32 or float64 vector over the ranks, in place. Collective."""
        for block in stage_on_host(vector_N) if self.comm.size > 1 else ():
            self.comm.allreduce(block.numpy())

    def broadcast(self, vector_N: Tensor, root: int) -> None:
        """Overwrite a vector with that of rank `root`. Collective."""
        for block in stage_on_host(vector_N) if self.comm.size > 1 and len(vector_N) else ():
            self.comm.broadcast(tensor_as_uint8(block), root)

    def all_gather(self, pieces: Sequence[tuple[int, Tensor]]) -> None:
        """Overwrite the vector of each (owner, vector) pair with that rank's. Collective."""
        comm = self.comm
        handles = []
        for owner, vector_N in pieces:
            if not vector_N.is_cpu or comm.topology.n_nodes > 1:
                self.broadcast(vector_N, owner)
                continue
            # Within a node, all ranks copy at the same time instead of waiting in a chain.
            for block in map(tensor_as_uint8, vector_N.split(_STAGED_ELEMENTS)):
                if owner == comm.rank:
                    handles += [
                        comm.isend(block, peer) for peer in range(comm.size) if peer != owner
                    ]
                else:
                    handles.append(comm.irecv(block, owner))
        for handle in handles:
            handle.wait()


class NcclCollectives(TensorCollectives):
    """Sums and broadcasts GPU tensors over NCCL, in the order of the current stream.

    Construction is collective, and opens the connections.
    """

    def __init__(self, comm: Communicator, device: torch.device) -> None:
        super().__init__(comm)
        self._device = device
        with torch.cuda.device(device):
            self._group = _create_process_group(comm)
            self._group.allreduce([torch.zeros(1, device=device)]).wait()

    def allreduce(self, vector_N: Tensor) -> None:
        if vector_N.is_cpu or self._group is None:
            super().allreduce(vector_N)
        elif len(vector_N):
            self._group.allreduce([vector_N]).wait()
            mark_gpu_wait(self._device)
            self._count(self.comm.topology.ring_allreduce_bytes(self.comm.rank, vector_N.nbytes))

    def broadcast(self, vector_N: Tensor, root: int) -> None:
        if vector_N.is_cpu or self._group is None:
            super().broadcast(vector_N, root)
        elif len(vector_N):
            self._group.broadcast(vector_N, root).wait()
            mark_gpu_wait(self._device)
            topology = self.comm.topology
            for dest in topology.broadcast_chain_neighbors(self.comm.rank, root)[1]:
                self._count(topology.intra_inter_node_bytes(self.comm.rank, dest, vector_N.nbytes))

    def close(self) -> None:
        """Destroy the NCCL communicator; later calls use MPI. Collective."""
        with torch.cuda.device(self._device):
            torch.cuda.synchronize(self._device)
            self.comm.barrier()
            if hasattr(self._group, "shutdown"):  # before torch 2.7, the destructor does it
                self._group.shutdown()
            self.comm.barrier()  # the first rank serves the store
            self._group = None

    def _count(self, sent: tuple[int, int]) -> None:
        self.comm.ledger.add(intra=sent[0], inter=sent[1], source="formula")


class CollectivesPool:
    """Provides the collectives of subsets of the ranks, with one NCCL group for each subset.

    Construction is collective.

    Args:
        comm: All ranks.
        device: The device of this rank's tensors.
        allows_nccl: False if the user has chosen MPI.

    Raises:
        UsageError: HPCTRAIN_SYNC_BACKEND has an unknown value.
    """

    def __init__(
        self, comm: Communicator, device: torch.device, *, allows_nccl: bool = True
    ) -> None:
        self.device = device
        self._rank = comm.rank
        self._groups: dict[tuple[int, ...], NcclCollectives] = {}
        self._uses_nccl = False
        if allows_nccl and device.type != "cpu" and comm.size > 1 and not _wants_mpi(comm):
            obstacle = _find_nccl_obstacle(comm, device)
            self._uses_nccl = not obstacle
            if obstacle and comm.rank == 0 and not comm.is_simulated:
                warn_user(
                    f"warning: synchronization rounds copy the parameters through host memory, "
                    f"because {obstacle}. Set {BACKEND_ENV}=mpi if that is intended"
                )

    def connect(self, comm: Communicator) -> TensorCollectives:
        """Return the collectives of these ranks. Collective over them."""
        if not self._uses_nccl or comm.size == 1:
            return TensorCollectives(comm)
        ranks = tuple(comm.allgather_json(self._rank))
        if ranks not in self._groups:
            self._groups[ranks] = NcclCollectives(comm, self.device)
        return self._groups[ranks]

    def close(self) -> None:
        """Destroy the NCCL groups. Collective."""
        while self._groups:
            self._groups.popitem()[1].close()


def _wants_mpi(comm: Communicator) -> bool:
    """Return True if any rank's environment chooses MPI. Collective."""
    choices = set(comm.allgather_json(os.environ.get(BACKEND_ENV, "").lower() or "auto"))
    if unknown := choices - {"auto", "mpi"}:
        raise UsageError(f'{BACKEND_ENV} is "{min(unknown)}"; set it to "auto" or "mpi"')
    return "mpi" in choices


def _find_nccl_obstacle(comm: Communicator, device: torch.device) -> str:
    """Return why NCCL cannot connect these ranks, or "". Collective."""
    if not all(comm.allgather_json(dist.is_available() and dist.is_nccl_available())):
        return "this torch has no NCCL"
    gpus = comm.allgather_json(gpu_assignment.unique_gpu_id(device.index or 0))
    distinct = set(zip(comm.topology.node_of, gpus, strict=True))
    if len(distinct) < comm.size or not all(map(gpu_assignment.is_non_mig_gpu, gpus)):
        return "NCCL needs a whole GPU for each rank"
    return ""


def _create_process_group(comm: Communicator) -> Any:
    """Create an NCCL process group that torch.distributed does not know. Collective."""
    try:
        store = nccl_reducer.create_tcp_store(comm, _RENDEZVOUS_TIMEOUT_S)
    except RendezvousTimeoutError as error:
        remedy = f"With {BACKEND_ENV}=mpi, synchronization rounds do without NCCL"
        raise RendezvousTimeoutError(f"{error}. {remedy}") from error
    # PyTorch's default is left to the watchdog, because NCCL would count from the first rank.
    chosen_s = chosen_timeout_s()
    timeout = timedelta(seconds=chosen_s + _WATCHDOG_LEAD_S if chosen_s else NO_TIMEOUT_S)
    backend: Any = dist.ProcessGroupNCCL  # its stub lacks this constructor
    return backend(store, comm.rank, comm.size, timeout=timeout)
