"""Sets up synchronization rules without DDP, where each rank or each FSDP2 mesh is a replica."""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.custom_loop.core.collectives import broadcast_optimizer_state
from hpctrain.custom_loop.core.method_arguments import RankGroups, list_ineffective_rules
from hpctrain.custom_loop.core.multi_optimizer import unwrap_optimizers
from hpctrain.custom_loop.fsdp.layout import build_fsdp_communicators
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
from hpctrain.errors import warn_user
from hpctrain.optimizer.weight_copies import moving_weight_copies
from hpctrain.params.flat import FlatModel
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.sync import RuleTable
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.tensor_collectives import CollectivesPool


def add_rules_without_ddp(
    record: CheckpointedModel,
    flat: FlatModel,
    rules: Sequence[RuleTable],
    groups: RankGroups,
    comm: Communicator,
) -> Communicator:
    """Start all replicas from the first one's model, and add the rules. Collective.

    Returns:
        The ranks of this rank's replica.

    Raises:
        UsageError: The model is only partly sharded, or over a mesh of several dimensions.
    """
    model = record.user_model
    layout = build_fsdp_communicators(model, comm)
    peers = layout.replica_comm
    shard_comm = layout.shard_comm if isinstance(flat, FsdpShards) else None
    with moving_weight_copies(unwrap_optimizers(record.optimizer)):
        flat.broadcast(peers)
    if shard_comm is None:
        broadcast_optimizer_state(comm, record.optimizer)
    replicas = ReplicaLayout.from_replica_indices(peers, range(peers.size))
    scopes = RankGroupResolver(peers, groups)
    pool = CollectivesPool(comm, flat.device, replica_group=layout.process_group)
    synchronizer = ReplicaSynchronizer(
        rules,
        model,
        record.optimizer,
        flat,
        peers,
        replicas,
        scopes,
        shard_comm,
        pool=pool,
        has_scaler=record.hooks.scaler is not None,
    )
    if isinstance(flat, FsdpShards):
        record.add_rules(synchronizer, None, layout.shard_comm.rank)
    else:
        record.add_rules(synchronizer, flat)
    of_rank = tuple(comm.allgather_json(peers.rank))
    record.replicas = ReplicaLayout(of_rank, layout.shard_comm, comm.rank)
    by_rule = synchronizer.rules.sync_group_indices
    warnings = list(list_ineffective_rules(rules, replicas.replica_of_rank, by_rule))
    if warnings and peers.size == 1:
        warnings = [
            "the rules do nothing here: the model is sharded over all ranks, which form one "
            "replica. Use several nodes, and give fully_shard the mesh of one node"
        ]
    if comm.rank == 0 and comm.size > 1:
        for warning in warnings:
            warn_user(f"warning: {warning}")
    return layout.shard_comm
