"""Sets up a DDP model's gradient exchange (`exchange=`) and synchronization rules (`sync=`)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hpctrain import torch_compat
from hpctrain.config_base import WatchdogConfig
from hpctrain.custom_loop.core.method_arguments import DdpMethods
from hpctrain.custom_loop.core.method_patches import observe_method
from hpctrain.custom_loop.ddp import checks, lone_rank
from hpctrain.custom_loop.ddp.comm_hook import DdpGradientReducer
from hpctrain.custom_loop.ddp.flat_model import flatten_ddp_model
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel, unwrap_model
from hpctrain.custom_loop.model.loop_exchange import (
    choose_exchange_config,
    warn_if_gradients_are_widened,
)
from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
from hpctrain.errors import UsageError, warn_user
from hpctrain.exchange import ExchangeConfig, NoExchange
from hpctrain.state import State
from hpctrain.sync.replica_layout import ReplicaLayout, ScopeResolver
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import register_horovod_process_sets
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.script_process_groups import ScriptProcessGroups
from hpctrain.transport.tensor_collectives import CollectivesPool


def add_ddp_methods(record: CheckpointedModel, methods: DdpMethods, comm: Communicator) -> None:
    """Add an exchange, and the rules if there are any, to a model with a DDP wrapper. Collective.

    With rules, a replica is a node unless the exchange has another scope. DDP then gets the process
    group of its replica, so that its buffer broadcast and its search for unused parameters stay
    inside it too. Rules alone leave the gradients to DDP's own all-reduce over that group.

    Raises:
        UsageError: The wrapper or the optimizer cannot be combined with these methods.
        ConfigError: The parameters' dtypes or the scopes do not fit.
    """
    ddp = record.ddp
    model = record.user_model
    assert ddp is not None
    checks.check_ddp_wrapper(ddp, methods, comm.size, record.hooks.scaler)
    scopes = RankGroupResolver(comm, methods.groups)
    config = _choose_exchange(model, record.optimizer, methods, scopes)
    layout = ReplicaLayout.from_replica_indices(comm, scopes(config.scope))
    flat = flatten_ddp_model(ddp, config, comm)
    torch_ranks = layout.replica_comm.allgather_json(dist.get_rank())
    world = ddp.process_group
    groups = ScriptProcessGroups(world)
    record.collective_cleanup.callback(groups.destroy)
    if layout.n_replicas > 1:
        groups.create(_gather_groups(comm, [torch_ranks]))
        torch_compat.set_ddp_process_group(ddp, groups.find(torch_ranks))
        record.cleanup.callback(_restore_process_group, ddp, world)
        if layout.n_replicas == comm.size and lone_rank.can_skip_buckets(ddp, config):
            record.cleanup.enter_context(lone_rank.skipping_buckets(ddp))
    if flat.device.type == "cuda" and dist.is_nccl_available():
        if "nccl" not in dist.get_backend_config(world):
            groups = ScriptProcessGroups(world, "nccl")
            record.collective_cleanup.callback(groups.destroy)
        groups.create(list_nccl_groups(config, comm, layout.replica_comm, torch_ranks))
    by_rule = []
    if methods.rules:
        allows_nccl = getattr(config, "dense_backend", "") != "mpi"
        pool = CollectivesPool(
            comm, flat.device, allows_nccl=allows_nccl, replica_group=groups.find(torch_ranks)
        )
        synchronizer = ReplicaSynchronizer(
            methods.rules,
            model,
            record.optimizer,
            flat,
            comm,
            layout,
            scopes,
            pool=pool,
            has_scaler=record.hooks.scaler is not None,
        )
        record.add_rules(synchronizer, flat)
        by_rule = synchronizer.rules.sync_group_indices
    effective = config.for_device(on_cpu=flat.device.type == "cpu")
    if labels := effective.horovod_groups(layout.replica_of_rank, comm.topology.node_of):
        register_horovod_process_sets(comm, labels, WatchdogConfig().warn_s)
    build_reducer = partial(
        DdpGradientReducer,
        ddp,
        flat,
        config,
        layout.replica_comm,
        record.hooks,
        torch_ranks,
        groups,
        layout.replica_of_rank,
        scopes,
        has_rules=bool(methods.rules),
    )
    exchange_state = State()
    if _needs_comm_hook(ddp, methods):
        exchange_state = _add_exchange(record, build_reducer(), methods)
        if comm.rank == 0 and layout.replica_comm.size > 1:
            warn_if_gradients_are_widened(model, config)
    else:
        record.build_omitted_exchange = build_reducer
    if methods.rules:
        record.replicas = layout.with_sender_counts(comm, exchange_state)
        _follow_new_wrappers(record, None, methods)
    warnings = checks.list_ineffective_methods(
        methods,
        config,
        comm.topology,
        layout.replica_of_rank,
        by_rule,
        on_cpu=flat.device.type == "cpu",
    )
    if comm.rank == 0 and comm.size > 1:
        for warning in warnings:
            warn_user(f"warning: {warning}")


def _add_exchange(
    record: CheckpointedModel, reducer: DdpGradientReducer, methods: DdpMethods
) -> State:
    """Give the model its exchange, and return that exchange's state if there are rules."""
    record.add_exchange(reducer)
    if methods.rules:
        return reducer.exchange.state()
    _follow_new_wrappers(record, reducer, methods)
    return State()


def _follow_new_wrappers(
    record: CheckpointedModel, reducer: DdpGradientReducer | None, methods: DdpMethods
) -> None:
    """Give the exchange to each further DDP wrapper of the model, or without one, refuse it."""

    def wrap(initialize: Callable[..., None], ddp: Any, *args: Any, **kwargs: Any) -> None:
        module = args[0] if args else kwargs["module"]
        if reducer is None and unwrap_model(module) is record.user_model:
            raise UsageError(
                "the model is wrapped in DDP again, which would average the gradients of different "
                "replicas. With sync=, call track.join() first, and then track the new wrapper"
            )
        initialize(ddp, *args, **kwargs)
        if reducer and unwrap_model(ddp) is record.user_model:
            checks.check_ddp_wrapper(ddp, methods, dist.get_world_size(), record.hooks.scaler)
            reducer.adopt_wrapper(ddp)

    record.cleanup.enter_context(observe_method(DistributedDataParallel, "__init__", wrap))


def list_nccl_groups(
    config: ExchangeConfig, comm: Communicator, replica: Communicator, torch_ranks: list[int]
) -> list[list[int]]:
    """Return the ranks of every process group that some replica's exchange needs. Collective.

    Args:
        config: The exchange.
        comm: All ranks.
        replica: The ranks of this rank's replica.
        torch_ranks: Their ranks in torch.distributed, in which the result is given too.
    """
    subgroups = [[torch_ranks[rank] for rank in group] for group in config.nccl_groups(replica)]
    return _gather_groups(comm, [torch_ranks, *subgroups])


def _needs_comm_hook(ddp: DistributedDataParallel, methods: DdpMethods) -> bool:
    """Return False if DDP's own all-reduce within the replica can average the gradients."""
    if not methods.rules or torch_compat.ddp_comm_hooks(ddp):  # an earlier training's hook stays
        return True
    if methods.exchange is not None:
        return not (methods.exchange.scope == "rank" and methods.exchange.is_noop_alone)
    # A resume cannot restore the buckets of a static graph, and DDP's all-reduce would be in flight
    # while SyncBatchNorm uses another process group.
    return ddp.static_graph or any(isinstance(m, nn.SyncBatchNorm) for m in ddp.modules())


def _choose_exchange(
    model: nn.Module, optimizer: Optimizer, methods: DdpMethods, scopes: ScopeResolver
) -> ExchangeConfig:
    """Return the exchange to use. With rules, its scope is the node unless the script gives one."""
    config = choose_exchange_config(model, optimizer, methods.exchange)
    has_scope = methods.exchange is not None and "scope" in methods.exchange.model_fields_set
    if not methods.rules or has_scope or config.scope == "rank":
        return config
    if methods.exchange is None and scopes("node") == scopes("rank"):
        # Each node has one rank, so there is nothing to sum within it.
        return NoExchange()
    return config.model_copy(update={"scope": "node"})


def _gather_groups(comm: Communicator, groups: list[list[int]]) -> list[list[int]]:
    """All-gather the groups of ranks, each of which is sent by its first member. Collective."""
    led = [ranks for ranks in groups if ranks[0] == dist.get_rank()]
    return [ranks for part in comm.allgather_json(led) for ranks in part]


def _restore_process_group(ddp: DistributedDataParallel, world: dist.ProcessGroup) -> None:
    if dist.is_initialized():
        torch_compat.set_ddp_process_group(ddp, world)
