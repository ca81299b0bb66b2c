"""Dense gradient sums by torch.distributed (NCCL between GPUs), with the rendezvous over MPI.

No torchrun: rank 0 opens a store on a free port of its host and broadcasts where it is.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined] # public, not in __all__

from hpctrain.errors import BackendError
from hpctrain.state import shard_bounds
from hpctrain.transport import nccl_network
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.communicator_base import timed
from hpctrain.transport.half_allreduce import TORCH_DTYPES, BucketOrder, WireDtype
from hpctrain.transport.rendezvous_address import HOST, reachable

TAKEN = "taken"
"""torch.distributed runs, and not for these ranks."""
_MEETING_S = 1800.0
# Older releases of torch know the second name only, newer ones warn of it.
_reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor


class NcclReducer:
    """A `DenseReducer` over torch.distributed. Collective.

    Half precision is added by the backend itself, which rounds at every step of its ring.

    Args:
        comm: The ranks that take part; it carries the rendezvous only.
        names: One name per bucket, for messages.
        wire_dtype: "native", "float16" or "bfloat16": buckets are cast before and after.
        scatter: As of `BucketSum`; a bucket that does not divide evenly is summed as a whole.
        backend: "nccl" for CUDA buckets (one GPU per rank, chosen with torch.cuda.set_device
            before), "gloo" for CPU buckets.
        timeout_s: How long the rendezvous may take, at most half an hour, and with NCCL a
            collective before it aborts.

    Raises:
        BackendError: the backend is not built in, the store cannot be reached, or torch.distributed
            is `TAKEN`.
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
        timeout_s: float = 1800.0,
    ) -> None:
        if not dist.is_available() or not dist.is_backend_available(backend):
            raise BackendError(
                f'this torch has no "{backend}" backend; install a build for your GPUs, or set '
                'exchange.dense_backend = "mpi"'
            )
        if standing(comm) == TAKEN:
            raise BackendError(
                "torch.distributed runs already, begun by the script or among other ranks, and "
                "hpctrain makes a process group of its own: leave init_process_group out, or set "
                'exchange.dense_backend = "mpi"'
            )
        self.averages = False
        self._comm = comm
        self._wire = TORCH_DTYPES.get(wire_dtype)
        self._scatter = scatter
        self._order = BucketOrder(names)
        self._wires: dict[int, torch.Tensor] = {}
        self._started: list[tuple[dist.Work, torch.Tensor, torch.Tensor]] = []
        self._works: list[dist.Work] = []
        """Of the last step: a GPU has them before it when `finish` has returned."""
        self._device = torch.cuda.current_device() if backend == "nccl" else None
        self._timeout_s = timeout_s
        self._group = _join(backend, comm, timeout_s)
        network = nccl_network.remark(comm.topology.n_nodes)
        self.algorithm = f"chosen by {backend} (torch.distributed){network}"

    @property
    def current(self) -> int:
        """The bucket that is being waited for, -1 when none."""
        if self._device is not None:
            # A thread begins with GPU 0, and asking how far work is would open a context there.
            torch.cuda.set_device(self._device)
        under_way = (i for i, work in enumerate(self._works) if not work.is_completed())
        return next(under_way, -1)

    def start(self, index: int, bucket: torch.Tensor) -> None:
        self._order.check(index, bucket)
        if not self._started:
            self._works = []
        wire = bucket
        if self._wire is not None and bucket.dtype != self._wire:
            wire = self._rounded(index, bucket, self._wire)
        work = self._reduce(wire)
        self._works.append(work)
        self._started.append((work, bucket, wire))
        self._count(wire, ways=1 if self._scatters(wire) else 2)

    def warm_up(self, buckets: Sequence[torch.Tensor]) -> None:
        """Reduce zeros of each bucket's size, so that no later `start` blocks. Collective.

        NCCL chooses its algorithm by size, dtype and operation. Since release 2.22 it connects an
        algorithm at its first use, and blocks until all ranks have come.
        """
        for bucket in {bucket.numel(): bucket for bucket in buckets}.values():
            self._reduce(bucket.new_zeros(bucket.shape, dtype=self._wire or bucket.dtype)).wait()

    def finish(self) -> None:
        with timed(self._comm.ledger):
            for work, bucket, wire in self._started:
                # NCCL: makes the current stream wait, not this thread.
                work.wait()
                if wire is not bucket:
                    bucket.copy_(wire)
        self._started.clear()
        self._order.restart()

    def spread(self, vectors: Sequence[torch.Tensor]) -> None:
        size = self._comm.size
        with timed(self._comm.ledger):
            for vector in vectors:
                if vector.numel() % size == 0:
                    mine = vector.view(size, -1)[self._comm.rank]
                    _all_gather(vector, mine, group=self._group)
                else:
                    self._spread_uneven(vector)
                self._count(vector, ways=1)

    def between(self, parties: Sequence[Sequence[int]]) -> NcclParties:
        """As `GpuReducer.between`."""
        return NcclParties(self._comm.rank, parties, self._timeout_s)

    def close(self) -> None:
        # While an exception unwinds, buckets may be under way that will never complete.
        if not self._started and dist.is_initialized():
            if self._device is not None:
                torch.cuda.synchronize()  # before 2.6 torch aborts sums that have not ended
            self._comm.barrier()
            _leave(self._group)

    def _scatters(self, wire: torch.Tensor) -> bool:
        """Return whether this tensor is reduce-scattered instead of all-reduced. Local."""
        return self._scatter and wire.numel() % self._comm.size == 0

    def _reduce(self, wire: torch.Tensor) -> dist.Work:
        """Queue the reduction of a tensor, in place. Collective."""
        work: dist.Work | None
        if self._scatters(wire):
            mine = wire.view(self._comm.size, -1)[self._comm.rank]
            work = _reduce_scatter(mine, wire, group=self._group, async_op=True)
        else:
            kind = dist.ReduceOp.AVG if self.averages else dist.ReduceOp.SUM
            work = dist.all_reduce(wire, kind, group=self._group, async_op=True)
        assert work is not None
        return work

    def _spread_uneven(self, vector: torch.Tensor) -> None:
        """Parts of equal length travel, of which the last entry may not count."""
        size = self._comm.size
        bounds = [shard_bounds(vector.numel(), rank, size) for rank in range(size)]
        start, stop = bounds[self._comm.rank]
        mine = vector.new_zeros(-(-vector.numel() // size))
        mine[: stop - start] = vector[start:stop]
        found = vector.new_empty(size * len(mine))
        _all_gather(found, mine, group=self._group)
        parts = zip(found.view(size, -1), bounds, strict=True)
        torch.cat([part[: stop - start] for part, (start, stop) in parts], out=vector)

    def _count(self, buffer: torch.Tensor, ways: int) -> None:
        """Half of what a ring all-reduce sends, for each of its two ways."""
        nbytes = buffer.numel() * buffer.element_size()
        intra, inter = self._comm.topology.ring_bytes(self._comm.rank, nbytes)
        self._comm.ledger.add(intra=intra * ways // 2, inter=inter * ways // 2, source="formula")

    def _rounded(self, index: int, bucket: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        wire = self._wires.get(index)
        if wire is None or wire.shape != bucket.shape or wire.device != bucket.device:
            wire = self._wires[index] = torch.empty_like(bucket, dtype=dtype)
        return wire.copy_(bucket)


class NcclParties:
    """A `GpuParties` over torch.distributed, which has begun. Collective over all ranks.

    Args:
        rank: This one.
        parties: As `GpuReducer.between`.
        timeout_s: Of the groups' collectives; torch does not hand down that of the world.
    """

    def __init__(self, rank: int, parties: Sequence[Sequence[int]], timeout_s: float) -> None:
        self._inside = _group_of(rank, parties, timeout_s)
        self._across = _group_of(rank, list(zip(*parties, strict=True)), timeout_s)
        self.party, self.count = dist.get_rank(self._across), len(parties)
        self.place, self.places = dist.get_rank(self._inside), len(parties[0])
        self._stream = torch.cuda.Stream() if dist.get_backend() == "nccl" else None

    def beside(self) -> AbstractContextManager[object]:
        if self._stream is None:
            return nullcontext()
        self._stream.wait_stream(torch.cuda.current_stream())
        return torch.cuda.stream(self._stream)

    def wait_stream(self) -> None:
        if self._stream:
            torch.cuda.current_stream().wait_stream(self._stream)

    def part_of_sum(self, whole_N: torch.Tensor) -> torch.Tensor:
        if self.places == 1:
            return whole_N
        part = whole_N.new_empty(len(whole_N) // self.places)
        _reduce_scatter(part, whole_N, group=self._inside)
        return part

    def swap(self, leaving_PN: torch.Tensor) -> torch.Tensor:
        arriving_PN = torch.empty_like(leaving_PN)
        dist.all_to_all_single(arriving_PN, leaving_PN, group=self._across)
        return arriving_PN

    def gather(self, own_PN: torch.Tensor, *, inside: bool) -> torch.Tensor:
        group, size = (self._inside, self.places) if inside else (self._across, self.count)
        if size == 1:
            return own_PN
        found = own_PN.new_empty(size * len(own_PN), own_PN.shape[1])
        _all_gather(found, own_PN, group=group)
        return found


def _group_of(rank: int, groups: Sequence[Sequence[int]], timeout_s: float) -> dist.ProcessGroup:
    """Collective over all ranks: each group is made by all. The one that has this rank."""
    made = [dist.new_group(list(ranks), timeout=timedelta(seconds=timeout_s)) for ranks in groups]
    found = next(group for group, ranks in zip(made, groups, strict=True) if rank in ranks)
    assert isinstance(found, dist.ProcessGroup)
    _connect(found)
    return found


def begin_distributed(backend: str, comm: Communicator, timeout_s: float) -> TCPStore:
    """Collective. Start torch.distributed among the ranks of `comm`, without torchrun.

    Args:
        backend: "nccl" or "gloo".
        comm: Its ranks.
        timeout_s: Of its operations.

    Returns:
        The store, which rank 0 serves as long as somebody holds it there.
    """
    store = _rendezvous(comm, min(timeout_s, _MEETING_S))
    listens = comm.rank == 0 and comm.topology.n_nodes > 1
    with nccl_network.listening() if listens else nullcontext():
        dist.init_process_group(
            backend,
            store=store,
            rank=comm.rank,
            world_size=comm.size,
            timeout=timedelta(seconds=timeout_s),
        )
        _connect(dist.group.WORLD)
    return store


def _connect(group: dist.ProcessGroup | None) -> None:
    """Collective over the group. Make its first sum, which blocks until all its ranks make it.

    In a backward pass a rank may stand there while another one, whose loss reaches no bucket, waits
    for it in MPI.
    """
    device = "cuda" if dist.get_backend(group) == "nccl" else "cpu"
    dist.all_reduce(torch.zeros(1, device=device), group=group)


@dataclass
class _World:
    """A process group of all ranks of a communicator, which reducers of several models share."""

    name: str
    store: TCPStore
    users: int = 0


_WORLDS: dict[dist.ProcessGroup | None, _World] = {}
"""By torch's own name for it: the one that is there, if hpctrain has made it."""


def standing(comm: Communicator) -> str:
    """Local. What torch.distributed does: "" nothing, `TAKEN`, or the name of a group of ours.

    Where all ranks of `comm` say the same name, the group is theirs.
    """
    if not dist.is_initialized():
        return ""
    world = _WORLDS.get(dist.group.WORLD)
    same = (dist.get_rank(), dist.get_world_size()) == (comm.rank, comm.size)
    return world.name if world and same else TAKEN


def _join(backend: str, comm: Communicator, timeout_s: float) -> dist.ProcessGroup | None:
    """Collective. A group of these ranks that no other model uses."""
    group: dist.ProcessGroup | None
    if dist.is_initialized():
        group = dist.new_group(timeout=timedelta(seconds=timeout_s))
        _connect(group)
    else:
        name = comm.broadcast_json(secrets.token_hex(8))
        store = begin_distributed(backend, comm, timeout_s)
        group = dist.group.WORLD
        _WORLDS[group] = _World(name, store)
    _WORLDS[dist.group.WORLD].users += 1
    return group


def _leave(group: dist.ProcessGroup | None) -> None:
    """Collective. The last one ends torch.distributed."""
    whole = dist.group.WORLD
    world = _WORLDS[whole]
    world.users -= 1
    if not world.users:
        del _WORLDS[whole]
        dist.destroy_process_group()
    elif group is not whole:
        dist.destroy_process_group(group)


def _rendezvous(comm: Communicator, timeout_s: float) -> TCPStore:
    """Collective. A store that rank 0 serves and all ranks can reach."""
    timeout = timedelta(seconds=timeout_s)
    host, problem = reachable(comm)
    if problem:
        raise BackendError(
            f"{problem}, and NCCL starts there. Name the network between the nodes: {HOST}=ib0, or "
            'an address of the first one; or set exchange.dense_backend = "mpi"'
        )
    store: TCPStore | None = None
    if comm.rank == 0:
        # Port 0: the system picks a free one; nobody has joined yet, so do not wait for them.
        store = TCPStore(
            host, 0, comm.size, is_master=True, timeout=timeout, wait_for_workers=False
        )
    port = comm.broadcast_json(store.port if store is not None else None)
    if store is not None:
        return store
    try:
        return TCPStore(host, port, comm.size, is_master=False, timeout=timeout)
    except (RuntimeError, OSError) as error:
        raise BackendError(
            f"rank {comm.rank} on {comm.topology.hosts[comm.rank]} cannot reach rank 0's store at "
            f"{host}:{port} ({error}); TCP must be allowed between nodes"
        ) from error
