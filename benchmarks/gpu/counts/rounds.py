"""The copies to the host and the extra memory of synchronization rounds under `track`."""

from __future__ import annotations

import copy
import tracemalloc
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import Mock, patch

import torch
from torch import Tensor

from benchmarks.gpu.counts import job as job_module
from benchmarks.gpu.counts.counter import DeviceCounter
from benchmarks.gpu.counts.job import Job, count_on_meta_gpu
from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
from hpctrain.state import shard_bounds
from hpctrain.sync import DiLoCo, Leader, OrthoLoCo, RuleTable, SparseLoCo, orthogonal
from hpctrain.sync.hidden_matrices import MatrixRange, find_hidden_matrices
from hpctrain.sync.matrix_owners import MatrixOwners
from hpctrain.sync.owner_assignment import Pieces, assign_owners, count_overlaps
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport import tensor_collectives
from hpctrain.transport.network_hierarchy import RankGroupResolver


@dataclass(frozen=True)
class RoundCounts:
    """Bytes between GPU and host in a round, and the peak of extra bytes per parameter."""

    transfer_bytes: int
    host: float
    device: float
    n_params: int
    operations: int
    traffic: float
    """Device traffic in bytes per parameter. Like `operations`, it leaves out NCCL."""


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

    def alltoall_base(self, *arguments: Any) -> _IdleProcessGroup:
        return self

    def wait(self) -> None:
        """Return at once."""


def _list_pieces(job: Job, n_params: int, matrices: Sequence[MatrixRange]) -> list[list[Pieces]]:
    """Return, for each rank of a node, the nodes' pieces of each matrix in that rank's shard."""
    by_shard = []
    for shard in range(job.ranks_per_node):
        first, last = shard_bounds(n_params, shard, job.ranks_per_node)
        bounds = (shard_bounds(last - first, node, job.nodes) for node in range(job.nodes))
        slices = [slice(first + start, first + stop) for start, stop in bounds]
        by_shard.append([count_overlaps(matrix.where, slices) for matrix in matrices])
    return by_shard


def count_owner_bytes(job: Job) -> list[int]:
    """Return the bytes of matrices that each node receives, for a GPT with an untied head."""
    flat = job.build_model(untied=True)
    matrices = find_hidden_matrices(flat, scheduled=True)
    by_matrix = list(zip(*_list_pieces(job, flat.n_params, matrices), strict=True))
    owners = assign_owners(by_matrix, job.nodes, balanced=True)
    received = [0] * job.nodes
    for (owner, _), by_shard in zip(owners, by_matrix, strict=True):
        foreign = sum(n for pieces in by_shard for node, n in pieces.items() if node != owner)
        received[owner] += foreign * torch.bfloat16.itemsize
    return received


def count_round(job: Job, rule: RuleTable) -> RoundCounts:
    """Count two rounds with a node as one replica. The peaks include `track.average()`."""
    flat = job.build_model()
    comm = job.build_communicator()
    optimizer = torch.optim.SGD(flat.parameters)
    scopes = RankGroupResolver(comm, "node")
    replicas = ReplicaLayout.from_replica_indices(comm, scopes("node"))
    rules = [rule.model_copy(update={"every": 1})]

    def own_matrices(matrices: Any, slices: Any, members: Any, **options: Any) -> MatrixOwners:
        """Supply what the node's other ranks would report."""
        group = copy.copy(members)
        group.shards = Mock(allgather_json=lambda _: _list_pieces(job, flat.n_params, matrices))
        group.connect = lambda c: members.connect(members.shards if c is group.shards else c)
        return MatrixOwners(matrices, slices, group, **options)

    with (
        patch.object(job_module, "DeviceCounter", _RoundCounter),
        patch.object(tensor_collectives, "_find_nccl_obstacle", lambda *_: ""),
        patch.object(tensor_collectives, "_create_process_group", lambda _: _IdleProcessGroup()),
        patch.object(orthogonal, "MatrixOwners", own_matrices),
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
        operations, traffic = counter.operations.total(), counter.traffic_bytes
        with sync.temporarily_averaged():
            host = counter.peak_bytes["host"] + tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    n = flat.n_params
    device = counter.peak_bytes["device"]
    return RoundCounts(transfer_bytes, host / n, device / n, n, operations, traffic / n)


def rows(job: Job) -> Iterator[tuple[str, str]]:
    rules = {"A SparseLoCo": SparseLoCo(), "A DiLoCo": DiLoCo(), "A leader": Leader()}
    for name, rule in (rules | {"An OrthoLoCo": OrthoLoCo(rule="scheduled")}).items():
        counts = count_round(job, rule)
        yield f"{name} round: copies between GPU and host", f"{counts.transfer_bytes:,} bytes"
        yield (
            f"{name} round: extra memory per parameter at the peak, host and device",
            f"{counts.host:.2f} and {counts.device:.1f} bytes",
        )
    yield "An OrthoLoCo round: device operations", f"{counts.operations:,}"
    yield "An OrthoLoCo round: device traffic per parameter", f"{counts.traffic:.0f} bytes"
    received = count_owner_bytes(replace(job, nodes=32, vocabulary=128_256))
    yield (
        "An OrthoLoCo round on 32 nodes: matrices that a node receives, most and mean",
        f"{max(received) / 1e6:.0f} and {sum(received) / len(received) / 1e6:.0f} MB",
    )
