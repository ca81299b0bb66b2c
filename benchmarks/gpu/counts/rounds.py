"""The copies to the host and the extra memory of synchronization rounds under `track`."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.gpu.counts import job as job_module
from benchmarks.gpu.counts.counter import DeviceCounter
from benchmarks.gpu.counts.job import Job, count_on_meta_gpu
from hpctrain.custom_loop.replica_sync import ReplicaSynchronizer, make_scope_resolver
from hpctrain.sync import DiLoCo, Leader, OrthoLoCo, RuleTable, SparseLoCo, orthogonal
from hpctrain.sync.matrix_owners import MatrixOwners
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport import tensor_collectives


@dataclass(frozen=True)
class RoundCounts:
    """Bytes between GPU and host in a round, and the peak of extra bytes per parameter."""

    transfer_bytes: int
    host: float
    device: float
    n_params: int


class _RoundCounter(DeviceCounter):
    """Lets the host read what it would in training: full messages, and no weights that were set."""

    def _run(self, name: str, func: Any, args: Any, kwargs: Any) -> Any:
        if name == "index" and args[1][0].dtype == torch.bool:  # no selected element is zero
            return args[0].clone()
        if name == "searchsorted":
            self._n_entries = len(args[0])
        result = super()._run(name, func, args, kwargs)
        if name == "_to_copy" and args[0].is_meta and result.is_cpu:
            if result.dtype == torch.int32:  # the number of entries in each block
                share, rest = divmod(self._n_entries, len(result))
                result.fill_(share)[:rest] += 1
            elif result.dtype == torch.float32:
                result.zero_()
        return False if result is True else result


class _IdleProcessGroup:
    """Stands in for NCCL, which neither allocates tensors nor copies them to the host."""

    def allreduce(self, tensors: list[Tensor]) -> _IdleProcessGroup:
        return self

    def broadcast(self, tensor: Tensor, root: int) -> _IdleProcessGroup:
        return self

    def wait(self) -> None:
        """Return at once."""


def _own_matrices(matrices: Any, slices: Any, members: Any) -> MatrixOwners:
    """Assign only the matrices within this rank's shard, since no other rank reports its own."""
    first, last = slices[0].start, slices[-1].stop
    own = [m for m in matrices if first <= m.where.start and m.where.stop <= last]
    alone = members.shards.split_by(range(members.shards.size))
    group: Any = SimpleNamespace(rank=members.rank, across=members.across, shards=alone)
    return MatrixOwners(own, slices, group)


def count_round(job: Job, rule: RuleTable) -> RoundCounts:
    """Count two rounds with a node as one replica. The peaks include `track.average()`."""
    flat = job.build_model()
    comm = job.build_communicator()
    optimizer = torch.optim.SGD(flat.parameters)
    scopes = make_scope_resolver(comm, "node")
    replicas = ReplicaLayout.from_replica_indices(comm, scopes("node"))
    rules = [rule.model_copy(update={"every": 1})]
    with (
        patch.object(job_module, "DeviceCounter", _RoundCounter),
        patch.object(tensor_collectives, "_find_nccl_obstacle", lambda *_: ""),
        patch.object(tensor_collectives, "_create_process_group", lambda _: _IdleProcessGroup()),
        patch.object(orthogonal, "MatrixOwners", _own_matrices),
        count_on_meta_gpu(comm) as counter,
    ):
        sync = ReplicaSynchronizer(rules, flat.module, optimizer, flat, comm, replicas, scopes)
        for is_measured in (False, True):  # the first round imports torch's meta kernels
            if is_measured:
                tracemalloc.start()  # for NumPy's arrays
            counter.reset()
            sync.before_update(1.0, 1)
            sync.after_update()
        transfer_bytes = counter.transfer_bytes
        with sync.temporarily_averaged():
            host = counter.peak_bytes["host"] + tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    n = flat.n_params
    return RoundCounts(transfer_bytes, host / n, counter.peak_bytes["device"] / n, n)


def rows(job: Job) -> Iterator[tuple[str, str]]:
    rules = {"A SparseLoCo": SparseLoCo(), "A DiLoCo": DiLoCo(), "A leader": Leader()}
    for name, rule in (rules | {"An OrthoLoCo": OrthoLoCo()}).items():
        counts = count_round(job, rule)
        yield f"{name} round: copies between GPU and host", f"{counts.transfer_bytes:,} bytes"
        yield (
            f"{name} round: extra memory per parameter at the peak, host and device",
            f"{counts.host:.2f} and {counts.device:.1f} bytes",
        )
