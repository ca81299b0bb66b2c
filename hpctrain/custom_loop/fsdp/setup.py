"""Checks a sharded model for `track(..., exchange=)`, and gives it that exchange."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch import nn

from hpctrain import torch_compat
from hpctrain.config import topology_warnings
from hpctrain.config_base import WatchdogConfig
from hpctrain.custom_loop.core.method_arguments import DdpMethods
from hpctrain.custom_loop.core.multi_optimizer import unwrap_optimizers
from hpctrain.custom_loop.ddp.setup import list_nccl_groups
from hpctrain.custom_loop.fsdp.layout import build_fsdp_communicators
from hpctrain.custom_loop.fsdp.track_reducer import HsdpGradientReducer
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.model.loop_exchange import (
    choose_exchange_config,
    warn_if_gradients_are_widened,
)
from hpctrain.errors import UsageError, warn_user
from hpctrain.exchange import ExchangeConfig
from hpctrain.exchange.config import TopkSettings
from hpctrain.optimizer.weight_copies import moving_weight_copies
from hpctrain.params.dtensor import fsdp2_modules, is_dtensor
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import register_horovod_process_sets
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.script_process_groups import ScriptProcessGroups

_ONE_REPLICA = (
    "exchange= does nothing here: the model is sharded over all ranks, which form one replica. "
    "Give fully_shard hpctrain.node_mesh(), or a mesh of replicas and shards"
)


def add_sharded_exchange(
    record: CheckpointedModel, methods: DdpMethods, comm: Communicator
) -> None:
    """Start all replicas from the first one's weights, and add the exchange. Collective.

    Raises:
        UsageError: The model's sharding or the methods cannot be combined with an exchange.
    """
    model = record.user_model
    config = choose_exchange_config(model, record.optimizer, methods.exchange)
    _check_methods(config, methods)
    _check_sharding(model)
    layout = build_fsdp_communicators(model, comm, allows_hsdp=True)
    peers = layout.replica_comm
    shards = FsdpShards(model)
    with moving_weight_copies(unwrap_optimizers(record.optimizer)):
        shards.broadcast(peers)

    on_cpu = shards.device.type == "cpu"
    connections: dict[str, Any] = {}
    if isinstance(config, TopkSettings) and not on_cpu:
        # Top-k's thread would launch NCCL collectives in no fixed order with those of FSDP2.
        config = config.model_copy(update={"dense_backend": "mpi"})
    elif not on_cpu and dist.is_nccl_available() and dist.get_world_size() == comm.size:
        assert dist.group.WORLD is not None
        torch_ranks = peers.allgather_json(dist.get_rank())
        groups = ScriptProcessGroups(dist.group.WORLD, "nccl")
        record.collective_cleanup.callback(groups.destroy)
        groups.create(list_nccl_groups(config, comm, peers, torch_ranks))
        connections = {"torch_ranks": torch_ranks, "script_groups": groups}
    # The ranks of one shard exchange gradients, as those of one replica do under DDP.
    shard_of_rank = comm.allgather_json(layout.shard_comm.rank)
    if labels := config.horovod_groups(shard_of_rank, comm.topology.node_of):
        register_horovod_process_sets(comm, labels, WatchdogConfig().warn_s)
    scopes = RankGroupResolver(comm, methods.groups)
    reducer = HsdpGradientReducer(model, config, layout, record.hooks, scopes, **connections)
    record.add_exchange(reducer)

    if comm.rank == 0 and peers.size == 1:
        warn_user(f"warning: {_ONE_REPLICA}")
    elif comm.rank == 0:
        warn_if_gradients_are_widened(model, config)
        list_warnings = topology_warnings.ineffective_exchange_warnings
        for warning in list_warnings(config, comm.topology, shard_of_rank, on_cpu=on_cpu):
            warn_user(f"warning: {warning}")


def _check_methods(config: ExchangeConfig, methods: DdpMethods) -> None:
    if methods.rules:
        raise UsageError(
            "a sharded model takes exchange= or sync=, but not both: with sync=, each replica "
            "trains by itself, and FSDP2 averages its gradients. Leave one of them out"
        )
    if config.steps_late:
        raise UsageError(
            "track needs the gradients of a step in that step, and this exchange delivers them "
            "later. Use hpctrain.attach(model, optimizer, exchange=...)"
        )


def _check_sharding(model: nn.Module) -> None:
    """Raise `UsageError` unless `fully_shard` alone has sharded the model, on its own device."""
    groups = torch_compat.fsdp2_groups(fsdp2_modules(model))
    if any(map(torch_compat.fsdp2_offloads_to_cpu, groups)):
        raise UsageError(
            "exchange= does not support CPU offloading. Leave fully_shard's offload_policy out"
        )
    managed = {p for group in groups for p in torch_compat.fsdp2_parameters(group)}
    parameters: dict[str, Any] = dict(model.named_parameters())
    for name, parameter in parameters.items():
        if not is_dtensor(parameter):
            continue  # `build_fsdp_communicators` refuses it
        *outer, inner = parameter.placements
        is_sharded_once = not inner.is_replicate() and all(p.is_replicate() for p in outer)
        if not (is_sharded_once and parameter in managed):
            raise UsageError(
                f"exchange= does not support tensor parallelism, and {name} has the placements "
                f"{parameter.placements}. Shard the model with fully_shard alone"
            )
