"""A DDP model together with hpctrain's exchange and rules, as the checkpointing code sees it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from hpctrain import torch_compat
from hpctrain.config_base import WatchdogConfig
from hpctrain.custom_loop.ddp import checks
from hpctrain.custom_loop.ddp.comm_hook import DdpGradientReducer
from hpctrain.custom_loop.ddp.flat_model import DdpFlatModel
from hpctrain.custom_loop.grad_sync.loop_exchange import choose_exchange_config
from hpctrain.custom_loop.method_arguments import DdpMethods
from hpctrain.custom_loop.model_registration import CheckpointedModel, unwrap_model
from hpctrain.custom_loop.replica_sync import ReplicaSynchronizer, make_scope_resolver
from hpctrain.errors import warn_user
from hpctrain.exchange import ExchangeConfig, NoExchange
from hpctrain.state import State
from hpctrain.sync.replica_layout import ReplicaLayout, ScopeResolver
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import register_horovod_process_sets


class DdpModel(CheckpointedModel):
    """A DDP model whose gradients an exchange averages, and whose replicas rules synchronize.

    With rules, a replica is a node unless the exchange has another scope. DDP then gets the process
    group of its replica, so that its buffer broadcast and its search for unused parameters stay
    inside it too. Collective to create.

    Args:
        ddp: The wrapper.
        optimizer: The optimizer of its parameters.
        methods: The exchange, the rules and their groups.
        comm: All ranks.
        is_accumulating: See `CheckpointedModel`.
        scaler: The script's enabled `GradScaler`, if it has one.

    Raises:
        UsageError: The wrapper or the optimizer cannot be combined with these methods.
        ConfigError: The parameters' dtypes or the scopes do not fit.
    """

    def __init__(
        self,
        ddp: Any,
        optimizer: Optimizer,
        methods: DdpMethods,
        comm: Communicator,
        is_accumulating: Callable[[], bool],
        scaler: Any,
    ) -> None:
        checks.check_ddp_wrapper(ddp, methods, comm.size, scaler)
        model, scopes = unwrap_model(ddp), make_scope_resolver(comm, methods.groups)
        config = _choose_exchange(model, optimizer, methods, scopes)
        layout = ReplicaLayout.from_replica_indices(comm, scopes(config.scope))
        trained = [p for p in model.parameters() if p.requires_grad]
        reduced = [p for p in trained if not torch_compat.is_ignored_by_ddp(p)]
        self._flat = flat = DdpFlatModel(model, config.comes_last, reduced)
        flat.agree_on_layout(comm)
        self.synchronizer = None
        """Runs the rules; None without rules."""
        if methods.rules:
            self.synchronizer = ReplicaSynchronizer(
                methods.rules, model, optimizer, flat, comm, layout, scopes
            )
            self.may_recover = self.synchronizer.rules.recovers_non_finite_params
        torch_rank_of = comm.allgather_json(dist.get_rank())
        self._world_group = ddp.process_group
        if layout.n_replicas > 1:
            torch_compat.set_ddp_process_group(ddp, _create_replica_group(layout, torch_rank_of))
        if labels := config.horovod_groups(layout.replica_of_rank, comm.topology.node_of):
            register_horovod_process_sets(comm, labels, WatchdogConfig().warn_s)
        torch_ranks = [torch_rank_of[rank] for rank in layout.replica_ranks]
        scale = scaler.get_scale if scaler else None
        self._reducer = DdpGradientReducer(
            ddp, flat, config, layout.replica_comm, torch_ranks, scale
        )
        if methods.rules:
            self.replicas = layout.with_compression_group_counts(
                comm, self._reducer.exchange.state()
            )
        names = self.synchronizer.rules.sync_rule_names if self.synchronizer else []
        self.algorithm = ", ".join([f"DDP with {self._reducer.algorithm}", *names])
        super().__init__(model, optimizer, is_accumulating, ddp)
        by_rule = self.synchronizer.rules.sync_group_indices if self.synchronizer else []
        warnings = checks.list_ineffective_methods(
            methods,
            config,
            comm.topology,
            layout.replica_of_rank,
            by_rule,
            on_cpu=flat.grads_P.is_cpu,
        )
        for warning in warnings if comm.rank == 0 and comm.size > 1 else ():
            warn_user(f"warning: {warning}")

    def step_metrics(self) -> dict[str, Any]:
        """Return the statistics of the exchange and the rules, for the metrics file. Local."""
        rules = {"sync": self.synchronizer.rules.collect_metrics()} if self.synchronizer else {}
        return self._reducer.step_metrics() | rules

    def checkpoint_states(self, name: str) -> dict[str, State]:
        """Return the model, the exchange's residual and the rules' state. Collective."""
        rules = {f"sync.{name}": self.synchronizer.state()} if self.synchronizer else {}
        parts = super().checkpoint_states(name)
        parts[f"model.{name}"].counters |= self._flat.layout
        return parts | {f"exchange.{name}": self._reducer.error_feedback_state()} | rules

    def load_checkpoint_states(self, name: str, parts: dict[str, State]) -> None:
        """Restore the model, the exchange's residual and the rules' state. Collective."""
        self._flat.take_layout(parts[f"model.{name}"].counters)
        super().load_checkpoint_states(name, parts)
        self._reducer.load_error_feedback_state(parts[f"exchange.{name}"])
        if self.synchronizer:
            self.synchronizer.load_state(parts[f"sync.{name}"])

    def close(self, *, collective: bool) -> None:
        """Remove the hooks, so that DDP all-reduces over all ranks again."""
        super().close(collective=collective)
        self._reducer.close(collective=collective)
        if self.synchronizer:
            self.synchronizer.close()
        if collective and self.replicas and self.replicas.n_replicas > 1 and dist.is_initialized():
            torch_compat.set_ddp_process_group(self.ddp, self._world_group)


def _choose_exchange(
    model: Any, optimizer: Optimizer, methods: DdpMethods, scopes: ScopeResolver
) -> ExchangeConfig:
    """Return the exchange to use. With rules, its scope is the node unless the script gives one."""
    config = choose_exchange_config(model, optimizer, methods.exchange)
    has_scope = methods.exchange is not None and "scope" in methods.exchange.model_fields_set
    if not methods.rules or has_scope or config.scope == "rank":
        return config
    if methods.exchange is None and scopes("node") == scopes("rank"):
        return NoExchange()
    return config.model_copy(update={"scope": "node"})


def _create_replica_group(layout: ReplicaLayout, torch_rank_of: list[int]) -> Any:
    """Create a torch process group for each replica, and return this rank's. Collective."""
    members: list[list[int]] = [[] for _ in range(layout.n_replicas)]
    for replica, torch_rank in zip(layout.replica_of_rank, torch_rank_of, strict=True):
        members[replica].append(torch_rank)
    return dist.new_subgroups_by_enumeration(members)[0]
