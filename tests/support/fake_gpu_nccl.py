"""Simulated NCCL for thread ranks: the part of torch.distributed that `NcclReducer` calls.

Collectives are queued and the rank continues. As with NCCL, a group's first all-reduce blocks until
all its ranks call it. So does the first collective of each kind, dtype and size, for which NCCL may
select another algorithm.

A collective runs on its group's own stream, after the work of the current stream. `Work.wait` makes
the current stream wait for it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from hpctrain.transport import nccl_reducer, tensor_collectives, threads
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.communicator_base import join_handles
from hpctrain.transport.multi_leader.slice_routers import HostRouter
from tests.support.fake_gpu import on_gpu
from tests.support.fake_gpu_streams import GPU, FakeEvent, FakeStream


class CollectiveStream:
    """The stream on which the collectives of one process group run."""

    def __init__(self) -> None:
        self._stream: FakeStream | None = None

    def launch(self, kind: str, source: Tensor, target: Tensor) -> FakeEvent | None:
        """Queue a collective, and return the event of its end; None for host tensors."""
        assert on_gpu(source) == on_gpu(target), f"{kind}: tensors on cuda:0 and cpu in one call"
        if not on_gpu(target):
            return None
        self._stream = self._stream or torch.cuda.Stream(GPU)
        self._stream.wait_stream(torch.cuda.current_stream(GPU))
        self._stream.launch(kind, [source], [target])
        return self._stream.record_event()


class Group:
    """One rank's end of a process group."""

    def __init__(self, comm: Communicator, ranks: list[int] | None = None) -> None:
        self.comm = comm
        self.ranks = sorted(ranks or range(comm.size))
        """The members' ranks in the default group."""
        self.stream = CollectiveStream()
        self._connected = False
        self.used: set[tuple[str, torch.dtype, int]] = set()

    def connect(self) -> None:
        if not self._connected:
            self._connected = True
            self.comm.barrier()

    def use(self, kind: str, tensor: Tensor) -> None:
        """Connect what a collective needs, unless an equal one has done so. Collective."""
        self.connect()
        if (key := (kind, tensor.dtype, tensor.numel())) not in self.used:
            self.used.add(key)
            self.comm.barrier()


class Work:
    """Handle of a simulated collective that is in flight."""

    def __init__(
        self, handle: AsyncOpHandle, into: Tensor, result: np.ndarray, divisor: int = 1
    ) -> None:
        self._handle, self._into, self._result, self._divisor = handle, into, result, divisor
        self._done = False
        self.end: FakeEvent | None = None

    def wait(self) -> None:
        if self.end is not None:
            torch.cuda.current_stream(GPU).wait_event(self.end)
        if self._done:
            return
        self._handle.wait()
        if self._divisor != 1:
            self._result /= self._divisor
        as_plain_tensor(self._into).copy_(torch.from_numpy(self._result).view(self._into.shape))
        self._done = True

    def is_completed(self) -> bool:
        return self._done


def as_plain_tensor(tensor: Tensor) -> Tensor:
    """Return a view of a simulated GPU tensor as a plain CPU tensor."""
    return tensor.detach().as_subclass(Tensor)


def to_numpy_copy(tensor: Tensor) -> np.ndarray:
    """Return a flat numpy copy that a communicator accepts."""
    full = as_plain_tensor(tensor).contiguous()
    return (full.float() if full.dtype.itemsize == 2 else full).clone().view(-1).numpy()


class FakeDistributed:
    """Stand-in for the `torch.distributed` module."""

    ProcessGroup = Group
    ReduceOp = torch.distributed.ReduceOp

    def __init__(self) -> None:
        self._local = threading.local()
        self.group = self  # dist.group.WORLD

    @property
    def WORLD(self) -> Group | None:  # noqa: N802 - torch's name
        return getattr(self._local, "world", None)

    is_available = staticmethod(lambda: True)
    is_backend_available = staticmethod(lambda _: True)
    get_backend = staticmethod(lambda _=None: "nccl")

    def is_initialized(self) -> bool:
        return self.WORLD is not None

    def get_rank(self, group: Group | None = None) -> int:
        return (group or self.WORLD).comm.rank

    def get_world_size(self, group: Group | None = None) -> int:
        return (group or self.WORLD).comm.size

    def get_global_rank(self, group: Group, group_rank: int) -> int:
        return group.ranks[group_rank]

    def init_process_group(self, _backend: str, *, store: Communicator, **_: Any) -> None:
        self._local.world = Group(store.duplicate())

    def new_group(self, ranks: list[int] | None = None, **_: Any) -> Group | SimpleNamespace:
        world = self.WORLD.comm
        inside = ranks is None or world.rank in ranks
        part = world.split(0 if inside else None, world.rank)
        return Group(part, ranks) if part is not None else SimpleNamespace()

    def destroy_process_group(self, group: Group | None = None) -> None:
        if group is None:
            self._local.world = None

    def _begin(self, work: Work, end: FakeEvent | None, async_op: bool) -> Work | None:
        work.end = end
        if async_op:
            return work
        work.wait()
        return None

    def all_reduce(
        self, tensor: Tensor, op: Any = ReduceOp.SUM, *, group: Group, async_op: bool = False
    ) -> Work | None:
        group.use(f"all-reduce {op}", tensor)
        total = to_numpy_copy(tensor)
        divisor = group.comm.size if op == self.ReduceOp.AVG else 1
        name = "sum" if op == self.ReduceOp.AVG else op.name.lower()
        work = Work(group.comm.iallreduce(total, name), tensor, total, divisor)
        return self._begin(work, group.stream.launch("all-reduce", tensor, tensor), async_op)

    def reduce_scatter_tensor(
        self, part: Tensor, full: Tensor, *, group: Group, async_op: bool = False
    ) -> Work | None:
        group.use("reduce-scatter", full)
        total = to_numpy_copy(full)
        shard = total.reshape(group.comm.size, -1)[group.comm.rank]
        work = Work(group.comm.iallreduce(total), part, shard)
        return self._begin(work, group.stream.launch("reduce-scatter", full, part), async_op)

    def all_gather_into_tensor(
        self, full: Tensor, part: Tensor, *, group: Group, async_op: bool = False
    ) -> Work | None:
        group.use("all-gather", full)
        result = np.empty_like(to_numpy_copy(full))
        work = Work(group.comm.iallgather(to_numpy_copy(part), result), full, result)
        return self._begin(work, group.stream.launch("all-gather", part, full), async_op)

    def all_to_all_single(
        self,
        recv: Tensor,
        send: Tensor,
        output_split_sizes: list[int] | None = None,
        input_split_sizes: list[int] | None = None,
        *,
        group: Group,
        async_op: bool = False,
    ) -> Work | None:
        group.use("all-to-all", send if input_split_sizes is None else send[:0])
        sent, result = to_numpy_copy(send), np.empty_like(to_numpy_copy(recv))
        if input_split_sizes is None:
            handle = group.comm.ialltoall(sent, result)
        else:
            handles = []
            assert send.is_contiguous()
            assert (sum(input_split_sizes), sum(output_split_sizes)) == (len(send), len(recv))
            for start, array, sizes in (
                (group.comm.irecv, result, output_split_sizes),
                (group.comm.isend, sent, input_split_sizes),
            ):
                parts = np.split(array, np.cumsum(sizes)[:-1] * send.shape[1:].numel())
                handles += [start(part, r) for r, part in enumerate(parts) if part.size]
            handle = join_handles(handles)
        work = Work(handle, recv, result)
        return self._begin(work, group.stream.launch("all-to-all", send, recv), async_op)

    def broadcast(
        self, tensor: Tensor, src: int, group: Group, async_op: bool = False
    ) -> Work | None:
        """Broadcast from `src`, which as in torch is a rank of the default group."""
        group.use("broadcast", tensor)
        own = to_numpy_copy(tensor)
        rows = np.empty((group.comm.size, len(own)), own.dtype)
        handle = group.comm.iallgather(own, rows.reshape(-1))
        work = Work(handle, tensor, rows[group.ranks.index(src)])
        return self._begin(work, group.stream.launch("broadcast", tensor, tensor), async_op)


class StandaloneGroup(Group):
    """Stand-in for a `ProcessGroupNCCL` outside of torch.distributed."""

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm.duplicate())

    def allreduce(self, tensors: list[Tensor]) -> Work | None:
        return FakeDistributed().all_reduce(*tensors, group=self, async_op=True)

    def broadcast(self, tensor: Tensor, root: int) -> Work | None:
        return FakeDistributed().broadcast(tensor, root, self, async_op=True)

    def alltoall_base(
        self, recv: Tensor, send: Tensor, receive_counts: list[int], send_counts: list[int]
    ) -> Work | None:
        """Check that all ranks call it with matching counts, without which NCCL would hang."""
        counts = self.comm.allgather_json(send_counts)
        assert [row[self.comm.rank] for row in counts] == receive_counts
        return FakeDistributed().all_to_all_single(
            recv, send, receive_counts, send_counts, group=self, async_op=True
        )


def with_nccl(monkeypatch: pytest.MonkeyPatch, *modules: ModuleType) -> None:
    """Make thread ranks use `NcclReducer` on the simulation, and replace `dist` in `modules`."""
    distributed = FakeDistributed()
    for module in (nccl_reducer, *modules):
        monkeypatch.setattr(module, "dist", distributed)
    monkeypatch.setattr(nccl_reducer, "_reduce_scatter", distributed.reduce_scatter_tensor)
    monkeypatch.setattr(nccl_reducer, "_all_gather", distributed.all_gather_into_tensor)
    monkeypatch.setattr(nccl_reducer, "create_tcp_store", lambda comm, timeout_s: comm)
    monkeypatch.setattr(threads, "ThreadReducer", nccl_reducer.NcclReducer)
    monkeypatch.setattr(tensor_collectives, "_create_process_group", StandaloneGroup)
    monkeypatch.setattr(tensor_collectives, "_find_nccl_obstacle", lambda *_: "")


@contextmanager
def watch_rounds() -> Iterator[list[Communicator]]:
    """Keep 4-bit messages and matrices off the host, and list the ranks of each new NCCL group."""
    created = []

    def create(comm: Communicator) -> StandaloneGroup:
        created.append(comm)
        return StandaloneGroup(comm)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tensor_collectives, "_create_process_group", create)
        patch.setattr(tensor_collectives.TensorCollectives, "exchange_rows", None)
        patch.setattr(HostRouter, "send", None)
        yield created
