"""Dense gradient all-reduce with torch.distributed (NCCL on GPUs), with rendezvous over MPI.

torchrun is not needed: rank 0 opens a TCP store on a free port and broadcasts its address.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined] # public, not in __all__

from hpctrain.errors import BackendError, RendezvousTimeoutError
from hpctrain.host.launcher_env import is_single_node
from hpctrain.state import shard_bounds
from hpctrain.transport import nccl_network
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.communicator_base import time_communication
from hpctrain.transport.failure_detection.watchdog import mark_gpu_wait
from hpctrain.transport.gpu_assignment import use_device
from hpctrain.transport.half_allreduce import (
    HALF_DTYPES,
    BucketOrderChecker,
    WireDtype,
    cast_to_cached_buffer,
)
from hpctrain.transport.network_choice import HOST_ENV, export_gloo_interface
from hpctrain.transport.rendezvous_address import find_rank0_address
from hpctrain.transport.script_process_groups import ScriptProcessGroups

_RankGroups = Sequence[Sequence[int]]

FOREIGN_GROUP = "taken"
"""Status of a default process group that hpctrain did not create for these ranks."""
_RENDEZVOUS_TIMEOUT_S = 1800.0
# Older releases of torch have only the second name of each pair, and newer ones deprecate it.
_reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor


class NcclReducer:
    """Gradient bucket all-reduce with torch.distributed (NCCL). Creating one is collective.

    Implements `GpuReducer`. The backend itself adds half precision, and rounds at every step of its
    ring.

    Args:
        comm: The participating ranks; it is used only for the rendezvous.
        names: One name per bucket, for error messages.
        wire_dtype: "native", "float16" or "bfloat16"; buckets are cast before and after.
        scatter: Reduce-scatter the buckets that divide evenly, and all-reduce the others.
        backend: "nccl" for CUDA buckets (one GPU per rank), or "gloo" for CPU buckets.
        device: The GPU of the buckets; by default the current one.
        timeout_s: Timeout of NCCL collectives, and of the rendezvous (at most half an hour).
        torch_ranks: The ranks of `comm` in a torch.distributed that the script has initialized,
            ascending.
        script_groups: With `torch_ranks`, the process groups that all of the script's ranks have
            created for this reducer. If `comm` has all ranks, the reducer can create them itself.

    Raises:
        BackendError: torch lacks the backend, the store cannot be reached, or torch.distributed
            was initialized by the script or for other ranks, and `torch_ranks` is not given.
    """

    name = "nccl"

    def __init__(
        self,
        comm: Communicator,
        *,
        names: Sequence[str],
        wire_dtype: WireDtype = "native",
        scatter: bool = False,
        backend: str = "nccl",
        device: torch.device | None = None,
        timeout_s: float = 1800.0,
        torch_ranks: Sequence[int] | None = None,
        script_groups: ScriptProcessGroups | None = None,
    ) -> None:
        if not dist.is_available() or not dist.is_backend_available(backend):
            raise BackendError(
                f'this torch has no "{backend}" backend; install a build for your GPUs, or set '
                'exchange.dense_backend = "mpi"'
            )
        if torch_ranks is None and default_group_creator(comm) == FOREIGN_GROUP:
            raise BackendError(
                "the NCCL backend must create the default process group itself, but "
                "torch.distributed runs already (the script has initialized it, or it has other "
                "ranks): remove the script's init_process_group, or set "
                'exchange.dense_backend = "mpi"'
            )
        self.averages = False
        self._comm = comm
        self._wire = HALF_DTYPES.get(wire_dtype)
        self._scatter = scatter
        self._order = BucketOrderChecker(names)
        self._wires: dict[int, torch.Tensor] = {}
        self._started: list[tuple[dist.Work, torch.Tensor, torch.Tensor]] = []
        self._works: list[dist.Work] = []
        """Work handles of the last step, which may still be queued on the GPU after the wait."""
        self._device = torch.device("cpu")
        if backend == "nccl":
            self._device = device or torch.device("cuda", torch.cuda.current_device())
        self._timeout_s = timeout_s
        self._torch_ranks = torch_ranks
        self._creates_groups = script_groups is None
        if torch_ranks is None:
            with use_device(self._device):
                self._group = _acquire_process_group(backend, comm, timeout_s)
        else:
            assert dist.group.WORLD is not None
            self._script_groups = script_groups or ScriptProcessGroups(dist.group.WORLD, backend)
            self._group = self._create_subgroup([range(comm.size)])
        network = nccl_network.describe_internode_network(comm.topology.n_nodes)
        self.algorithm = f"chosen by {backend} (torch.distributed){network}"

    @property
    def awaited_bucket_index(self) -> int:
        """Index of the first gradient bucket whose all-reduce is unfinished, or -1 if none."""
        if self._device.type == "cuda":
            # A new thread defaults to GPU 0, where querying the work would create a context.
            torch.cuda.set_device(self._device)
        return next((i for i, work in enumerate(self._works) if not work.is_completed()), -1)

    def start_bucket_reduce(self, index: int, bucket: torch.Tensor) -> None:
        self._order.check_next_bucket(index, bucket)
        if not self._started:
            self._works = []
        wire = bucket
        if self._wire is not None and bucket.dtype != self._wire:
            wire = cast_to_cached_buffer(self._wires, index, bucket, self._wire)
        work = self._enqueue_reduction(wire)
        self._works.append(work)
        self._started.append((work, bucket, wire))
        self._count_ring_bytes_sent(wire, phases=1 if self._uses_reduce_scatter(wire) else 2)

    def warm_up_connections(self, buckets: Sequence[torch.Tensor]) -> None:
        """Open NCCL's connections before training, by all-reducing zeros of each bucket's size.

        Starting an all-reduce during the backward pass then never blocks. Collective.

        NCCL selects its algorithm by size, dtype and operation. Since release 2.22 it connects an
        algorithm at its first use, and blocks until all ranks have arrived.
        """
        one_bucket_per_size = {bucket.numel(): bucket for bucket in buckets}
        for bucket in one_bucket_per_size.values():
            zeros = bucket.new_zeros(bucket.shape, dtype=self._wire or bucket.dtype)
            self._enqueue_reduction(zeros).wait()

    def wait_for_all_buckets(self) -> None:
        with time_communication(self._comm.ledger):
            for work, bucket, wire in self._started:
                # NCCL: makes the current stream wait, not this thread.
                work.wait()
                if wire is not bucket:
                    bucket.copy_(wire)
        mark_gpu_wait(self._device)
        self._started.clear()
        self._order.reset_for_next_step()

    def all_gather(self, vectors: Sequence[torch.Tensor]) -> None:
        size = self._comm.size
        with time_communication(self._comm.ledger):
            for vector in vectors:
                if vector.numel() % size == 0:
                    shard = vector.view(size, -1)[self._comm.rank]
                    _all_gather(vector, shard, group=self._group)
                else:
                    self._all_gather_padded(vector)
                self._count_ring_bytes_sent(vector, phases=1)

    def make_two_level_collectives(self, groups: _RankGroups) -> NcclTwoLevelCollectives:
        """Create the process groups for a hierarchical reduction over groups of ranks.

        There is one within each of the equally large `groups`, and one across them for each local
        rank. Collective.
        """
        intra = self._create_subgroup(groups)
        ranks_by_local_rank = list(zip(*groups, strict=True))
        inter = self._create_subgroup(ranks_by_local_rank)
        return NcclTwoLevelCollectives(intra, inter, groups, self._device)

    def make_group_collectives(self, groups: _RankGroups | None = None) -> NcclGroupCollectives:
        if groups is None or len(groups) == 1:
            return NcclGroupCollectives(self._group, self._comm.size)
        size = next(len(ranks) for ranks in groups if self._comm.rank in ranks)
        return NcclGroupCollectives(self._create_subgroup(groups), size)

    def _create_subgroup(self, groups: _RankGroups) -> dist.ProcessGroup:
        """Create a process group for each list of ranks, and return this rank's. Collective."""
        timeout = timedelta(seconds=self._timeout_s)
        own = next(index for index, ranks in enumerate(groups) if self._comm.rank in ranks)
        if self._torch_ranks is None:  # every rank takes part in creating every group
            subgroups = [dist.new_group(list(ranks), timeout=timeout) for ranks in groups]
            subgroup = subgroups[own]
        else:
            members = [[self._torch_ranks[rank] for rank in ranks] for ranks in groups]
            if self._creates_groups:
                assert self._comm.size == dist.get_world_size(), "the other ranks would be missed"
                self._script_groups.create(members)
            subgroup = self._script_groups.find(members[own])
        assert isinstance(subgroup, dist.ProcessGroup)
        with use_device(self._device):
            _warm_up_process_group(subgroup, self._device)
        return subgroup

    def close(self) -> None:
        # While an exception unwinds, buckets may be in flight that will never complete.
        if not self._started and dist.is_initialized():
            if self._device.type == "cuda":
                torch.cuda.synchronize(self._device)  # torch 2.5 aborts unfinished collectives
            self._comm.barrier()
            if self._torch_ranks is None:
                _release_process_group(self._group)
            elif self._creates_groups:
                self._script_groups.destroy()

    def _uses_reduce_scatter(self, wire: torch.Tensor) -> bool:
        """Return whether this tensor is reduce-scattered instead of all-reduced. Local."""
        return self._scatter and wire.numel() % self._comm.size == 0

    def _enqueue_reduction(self, wire: torch.Tensor) -> dist.Work:
        """Enqueue the in-place all-reduce or reduce-scatter of a tensor. Collective."""
        work: dist.Work | None
        if self._uses_reduce_scatter(wire):
            shard = wire.view(self._comm.size, -1)[self._comm.rank]
            work = _reduce_scatter(shard, wire, group=self._group, async_op=True)
        else:
            op = dist.ReduceOp.AVG if self.averages else dist.ReduceOp.SUM
            work = dist.all_reduce(wire, op, group=self._group, async_op=True)
        assert work is not None
        return work

    def _all_gather_padded(self, vector: torch.Tensor) -> None:
        """All-gather a vector with uneven shards, by padding them to the same length."""
        size = self._comm.size
        bounds = [shard_bounds(vector.numel(), rank, size) for rank in range(size)]
        start, stop = bounds[self._comm.rank]
        longest_shard = (vector.numel() + size - 1) // size
        shard = vector.new_zeros(longest_shard)
        shard[: stop - start] = vector[start:stop]
        gathered = vector.new_empty(size * len(shard))
        _all_gather(gathered, shard, group=self._group)
        parts = zip(gathered.view(size, -1), bounds, strict=True)
        torch.cat([part[: stop - start] for part, (start, stop) in parts], out=vector)

    def _count_ring_bytes_sent(self, buffer: torch.Tensor, phases: int) -> None:
        """Add the bytes that this rank sends in a ring collective to the traffic statistics.

        `phases` is 1 for a reduce-scatter or an all-gather, and 2 for an all-reduce.
        """
        nbytes = buffer.numel() * buffer.element_size()
        ring = self._comm.topology.ring_allreduce_bytes(self._comm.rank, nbytes)
        intra, inter = (sent * phases // 2 for sent in ring)
        self._comm.ledger.add(intra=intra, inter=inter, source="formula")


class NcclGroupCollectives:
    """Implements `GpuGroupCollectives` for a process group of `size` ranks."""

    def __init__(self, group: dist.ProcessGroup | None, size: int) -> None:
        self._group = group
        self.rank = dist.get_rank(group)
        self.size = size

    def start_all_reduce(self, vector: torch.Tensor) -> dist.Work:
        work: dist.Work | None = dist.all_reduce(vector, group=self._group, async_op=True)
        assert work is not None
        return work

    def start_reduce_scatter(self, vector: torch.Tensor) -> dist.Work:
        part = vector.view(self.size, -1)[self.rank]
        work: dist.Work | None = _reduce_scatter(part, vector, group=self._group, async_op=True)
        assert work is not None
        return work

    def all_gather(self, vector: torch.Tensor) -> None:
        _all_gather(vector, vector.view(self.size, -1)[self.rank], group=self._group)


class NcclTwoLevelCollectives:
    """NCCL collectives for a hierarchical reduction: within groups of ranks, and across them.

    Implements `TwoLevelGpuCollectives`.

    Args:
        intra: The process group of this rank's group.
        inter: The process group of the ranks that have this rank's position in their groups.
        groups: Equally large groups of ranks that contain every rank once.
        device: The device of the tensors.
    """

    def __init__(
        self,
        intra: dist.ProcessGroup,
        inter: dist.ProcessGroup,
        groups: _RankGroups,
        device: torch.device,
    ) -> None:
        self._intra_group = intra
        self._inter_group = inter
        self.group_index = dist.get_rank(self._inter_group)
        self.n_groups = len(groups)
        self.local_rank = dist.get_rank(self._intra_group)
        self.group_size = len(groups[0])
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None

    def use_comm_stream(self) -> AbstractContextManager[object]:
        if self._stream is None:
            return nullcontext()
        self._stream.wait_stream(torch.cuda.current_stream(self._stream.device))
        return torch.cuda.stream(self._stream)

    def wait_for_comm_stream(self) -> None:
        if self._stream:
            torch.cuda.current_stream(self._stream.device).wait_stream(self._stream)
            mark_gpu_wait(self._stream.device)

    def reduce_scatter(self, full_N: torch.Tensor) -> torch.Tensor:
        if self.group_size == 1:
            return full_N
        shard = full_N.new_empty(len(full_N) // self.group_size)
        _reduce_scatter(shard, full_N, group=self._intra_group)
        return shard

    def start_all_to_all(
        self, rows_PN: torch.Tensor, send_counts: list[int], receive_counts: list[int]
    ) -> Callable[[], torch.Tensor]:
        received = rows_PN.new_empty(sum(receive_counts), rows_PN.shape[1])
        work = dist.all_to_all_single(
            received, rows_PN, receive_counts, send_counts, group=self._inter_group, async_op=True
        )
        return partial(_wait_for_result, work, received)

    def start_all_gather(self, rows_PN: torch.Tensor) -> Callable[[], torch.Tensor]:
        gathered = rows_PN.new_empty(self.n_groups * len(rows_PN), rows_PN.shape[1])
        work = _all_gather(gathered, rows_PN, group=self._inter_group, async_op=True)
        return partial(_wait_for_result, work, gathered)

    def all_gather_inside(self, rows_PN: torch.Tensor) -> torch.Tensor:
        if self.group_size == 1:
            return rows_PN
        gathered = rows_PN.new_empty(self.group_size * len(rows_PN), rows_PN.shape[1])
        _all_gather(gathered, rows_PN, group=self._intra_group)
        return gathered


def _wait_for_result(work: dist.Work | None, result: torch.Tensor) -> torch.Tensor:
    assert work is not None
    work.wait()
    return result


def init_torch_distributed(backend: str, comm: Communicator, timeout_s: float) -> TCPStore:
    """Initialize torch.distributed on the ranks of `comm`, without torchrun. Collective.

    Args:
        backend: "nccl" or "gloo".
        comm: The ranks of the default process group.
        timeout_s: Timeout of its operations.

    Returns:
        The TCP store, which rank 0 serves for as long as it holds a reference to it.
    """
    store = create_tcp_store(comm, min(timeout_s, _RENDEZVOUS_TIMEOUT_S))
    detect = comm.rank == 0 and comm.topology.n_nodes > 1
    with nccl_network.detect_network_from_nccl_log() if detect else nullcontext():
        rank = comm.rank
        size = comm.size
        timeout = timedelta(seconds=timeout_s)
        dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timeout)
        _warm_up_process_group(dist.group.WORLD)
    return store


def _warm_up_process_group(
    group: dist.ProcessGroup | None, device: torch.device | None = None
) -> None:
    """Run a group's first all-reduce, which blocks until all its ranks call it. Collective.

    Left to the backward pass, it could deadlock: one rank would block in it, while another, whose
    loss reaches no bucket, waits for that rank in MPI.

    A script's group needs `device`, because it may have several backends or an unnamed one.
    """
    device = device or torch.device("cuda" if dist.get_backend(group) == "nccl" else "cpu")
    dist.all_reduce(torch.zeros(1, device=device), group=group)


@dataclass
class _DefaultGroupState:
    """Reference count and TCP store of torch.distributed's default process group.

    Several models may share that group, which is destroyed when the last one releases it.
    """

    name: str
    store: TCPStore
    users: int = 0


_DEFAULT_GROUPS: dict[dist.ProcessGroup | None, _DefaultGroupState] = {}
"""State of the current default process group, keyed by that group, if hpctrain created it."""


def default_group_creator(comm: Communicator) -> str:
    """Return who initialized torch.distributed's default process group. Local.

    Returns:
        "" if there is none, the group's name if hpctrain created it, or `FOREIGN_GROUP`. If all
        ranks of `comm` return the same name, the group is theirs.
    """
    if not dist.is_initialized():
        return ""
    world = _DEFAULT_GROUPS.get(dist.group.WORLD)
    same = (dist.get_rank(), dist.get_world_size()) == (comm.rank, comm.size)
    return world.name if world and same else FOREIGN_GROUP


def _acquire_process_group(
    backend: str, comm: Communicator, timeout_s: float
) -> dist.ProcessGroup | None:
    """Return a new torch.distributed process group for one model's gradients. Collective.

    The first call initializes torch.distributed and returns its default group.
    """
    group: dist.ProcessGroup | None
    if dist.is_initialized():
        group = dist.new_group(timeout=timedelta(seconds=timeout_s))
        _warm_up_process_group(group)
    else:
        name = comm.broadcast_json(secrets.token_hex(8))
        store = init_torch_distributed(backend, comm, timeout_s)
        group = dist.group.WORLD
        _DEFAULT_GROUPS[group] = _DefaultGroupState(name, store)
    _DEFAULT_GROUPS[dist.group.WORLD].users += 1
    return group


def _release_process_group(group: dist.ProcessGroup | None) -> None:
    """Release the process group that a model used for its gradients. Collective.

    Releasing the last one shuts torch.distributed down.
    """
    default = dist.group.WORLD
    state = _DEFAULT_GROUPS[default]
    state.users -= 1
    if not state.users:
        del _DEFAULT_GROUPS[default]
        dist.destroy_process_group()
    elif group is not default:
        dist.destroy_process_group(group)


def create_tcp_store(comm: Communicator, timeout_s: float) -> TCPStore:
    """Create a TCP store on rank 0, and connect all ranks to it. Collective."""
    size = comm.size
    timeout = timedelta(seconds=timeout_s)
    host, problem = find_rank0_address(comm)
    if problem:
        raise RendezvousTimeoutError(
            f"{problem}, which NCCL needs to start. Name the network between the nodes: "
            f"{HOST_ENV}=ib0, or an address of the first node; or set "
            'exchange.dense_backend = "mpi"'
        )
    if comm.topology.n_nodes > 1 and not is_single_node():  # the nodes may be simulated
        export_gloo_interface(host)
    if comm.rank == 0:
        # Port 0: the system picks a free one; nobody has joined yet, so do not wait for them.
        store = TCPStore(host, 0, size, is_master=True, timeout=timeout, wait_for_workers=False)
        comm.broadcast_json(store.port)
        return store
    port = comm.broadcast_json(None)
    try:
        return TCPStore(host, port, size, is_master=False, timeout=timeout)
    except (RuntimeError, OSError) as error:
        raise RendezvousTimeoutError(
            f"rank {comm.rank} on {comm.topology.hosts[comm.rank]} cannot reach rank 0's store at "
            f"{host}:{port} ({error}); TCP must be allowed between nodes"
        ) from error
