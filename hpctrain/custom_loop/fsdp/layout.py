"""Finds out which ranks hold one replica of a sharded model, and which hold the same shard."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from hpctrain.errors import UsageError
from hpctrain.params import dtensor
from hpctrain.transport.communicator import Communicator


@dataclass(frozen=True)
class FsdpCommunicators:
    """The two communicators of a sharded model: within one replica, and across the replicas."""

    shard_comm: Communicator
    """The ranks that hold one copy of the model together with this rank."""
    replica_comm: Communicator
    """The ranks that hold the same shard as this rank."""
    process_group: dist.ProcessGroup | None = None
    """FSDP's own group of the ranks of `shard_comm`, if the model is sharded."""


def build_fsdp_communicators(
    module: nn.Module, comm: Communicator, *, allows_hsdp: bool = False
) -> FsdpCommunicators:
    """Split `comm` into the ranks that share one FSDP2 model copy, and those with equal shards.

    In an unsharded model every rank is a replica by itself. With `allows_hsdp`, the mesh may have
    a dimension of replicas before that of the shards. Collective.

    Raises:
        UsageError: The model is partly sharded, or its mesh has another form, or is not of equal
            size everywhere.
    """
    sharded: list[Any] = list(filter(dtensor.is_dtensor, module.parameters()))
    if not sharded:
        return FsdpCommunicators(comm.split_by(range(comm.size)), comm)
    if len(sharded) < len(list(module.parameters())):
        raise UsageError(
            "fully_shard has sharded some of the model's parameters and not others; call it on the "
            "whole model too, without ignored_params"
        )
    mesh = sharded[0].device_mesh
    if mesh.ndim > 1 + allows_hsdp or any(param.device_mesh != mesh for param in sharded):
        raise UsageError(
            "fully_shard shards this model over several meshes, or over one of several dimensions. "
            "Use fully_shard(module, mesh=hpctrain.node_mesh()), and hpctrain synchronizes between "
            "the nodes. track(exchange=...) also takes one mesh of replicas and shards"
        )
    shard_dim = mesh.ndim - 1
    # The lowest rank of each replica identifies it.
    first = torch.tensor(comm.rank, device=sharded[0].device)
    dist.all_reduce(first, dist.ReduceOp.MIN, mesh.get_group(shard_dim))
    shard_comm = comm.split(int(first), comm.rank)
    replica_comm = comm.split(mesh.get_local_rank(shard_dim), int(first))
    assert shard_comm is not None
    assert replica_comm is not None
    if replica_comm.size * shard_comm.size != comm.size:
        raise UsageError(
            f"the ranks hold the model in groups of different sizes (this one in {shard_comm.size} "
            f"parts, of {comm.size} ranks); start the same number of ranks on every node"
        )
    return FsdpCommunicators(shard_comm, replica_comm, mesh.get_group(shard_dim))
