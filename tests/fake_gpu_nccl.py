"""Simulated NCCL for thread ranks: the part of torch.distributed that `NcclReducer` calls.

Collectives are queued and the rank continues. As with NCCL, a group's first all-reduce blocks until
all its ranks call it. So does the first collective of each kind, dtype and size, for which NCCL may
select another algorithm.
"""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from hpctrain.transport import nccl_reducer, threads
from hpctrain.transport.communicator import AsyncOpHandle, Communicator


class Group:
    """One rank's end of a process group."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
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

    def wait(self) -> None:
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

    def get_world_size(self) -> int:
        return self.WORLD.comm.size

    def init_process_group(self, _backend: str, *, store: Communicator, **_: Any) -> None:
        self._local.world = Group(store.duplicate())

    def new_group(self, ranks: list[int] | None = None, **_: Any) -> Group | SimpleNamespace:
        world = self.WORLD.comm
        inside = ranks is None or world.rank in ranks
        part = world.split(0 if inside else None, world.rank)
        return Group(part) if part is not None else SimpleNamespace()

    def destroy_process_group(self, group: Group | None = None) -> None:
        if group is None:
            self._local.world = None

    def _begin(self, work: Work, group: Group, async_op: bool) -> Work | None:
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
        work = Work(group.comm.iallreduce(total), tensor, total, divisor)
        return self._begin(work, group, async_op)

    def reduce_scatter(
        self, part: Tensor, full: Tensor, *, group: Group, async_op: bool = False
    ) -> Work | None:
        group.use("reduce-scatter", full)
        total = to_numpy_copy(full)
        shard = total.reshape(group.comm.size, -1)[group.comm.rank]
        return self._begin(Work(group.comm.iallreduce(total), part, shard), group, async_op)

    def all_gather(self, full: Tensor, part: Tensor, *, group: Group) -> None:
        group.use("all-gather", full)
        result = np.empty_like(to_numpy_copy(full))
        self._begin(
            Work(group.comm.iallgather(to_numpy_copy(part), result), full, result), group, False
        )

    def all_to_all_single(self, recv: Tensor, send: Tensor, *, group: Group) -> None:
        group.use("all-to-all", send)
        result = np.empty_like(to_numpy_copy(recv))
        work = Work(group.comm.ialltoall(to_numpy_copy(send), result), recv, result)
        self._begin(work, group, False)


def with_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make thread ranks all-reduce dense gradients with `NcclReducer` on the simulation."""
    distributed = FakeDistributed()
    monkeypatch.setattr(nccl_reducer, "dist", distributed)
    monkeypatch.setattr(nccl_reducer, "_reduce_scatter", distributed.reduce_scatter)
    monkeypatch.setattr(nccl_reducer, "_all_gather", distributed.all_gather)
    monkeypatch.setattr(nccl_reducer, "_create_tcp_store", lambda comm, timeout_s: comm)
    monkeypatch.setattr(threads, "ThreadReducer", nccl_reducer.NcclReducer)
