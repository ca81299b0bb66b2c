"""Builds the rules that synchronize the replicas of a model, and the samples that compare them.

A replica is a group of ranks that reduce their gradients together and so hold identical
parameters. Sync rules, such as local SGD's periodic averaging, synchronize different replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

import numpy as np
import torch

from hpctrain.data.replica_probe_set import hold_out_scoring_samples
from hpctrain.data.spec import DataSets, Samples, Spec
from hpctrain.models.loss import per_sample_loss
from hpctrain.optimizer.base import NoOpOptimizer, Optimizer
from hpctrain.params.flat import FlatModel
from hpctrain.state import shard_bounds
from hpctrain.sync.config import (
    Average,
    Downpour,
    Elastic,
    FedAware,
    Gossip,
    Leader,
    Qsparse,
    RuleTable,
    SyncConfig,
)
from hpctrain.sync.optimizer_guard import OptimizerGuard
from hpctrain.sync.outer_optimizer import Orthogonal
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import ReplicaLayout, ScopeResolver, assign_ranks_to_sync_groups
from hpctrain.sync.rule import Rule, RuleContext
from hpctrain.sync.rule_chain import NamedSyncRule, RuleChain
from hpctrain.sync.rule_order import check_groups_nested
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.tensor_collectives import CollectivesPool

if TYPE_CHECKING:
    from hpctrain.config.run_config import Run  # importing it would load every package's config


def build_rule(config: RuleTable, context: RuleContext) -> Rule:
    """Create the rule that a `[[sync]]` section describes. Collective.

    Raises:
        ConfigError: The rule does not support the model's dtype or the number of replicas.
    """
    if hasattr(config, "build"):
        return cast("Rule", config.build(context))
    return build_builtin_rule(config, context)


def build_builtin_rule(config: RuleTable, context: RuleContext) -> Rule:
    """Create a built-in class's rule, also for a subclass whose `build` wraps it. Collective."""
    match config:
        case Average(outer=Orthogonal()):
            from hpctrain.sync.orthogonal import OrthogonalOuterRule

            return OrthogonalOuterRule(config, context)
        case Average():
            from hpctrain.sync.average import LocalSgdRule

            return LocalSgdRule(config.for_replicas(context.members.size), context)
        case Leader():
            from hpctrain.research.sync.leader import build_leader_sgd_rule

            return build_leader_sgd_rule(config, context)
        case Elastic(asynchronous=True):
            from hpctrain.research.sync.elastic_averaging import AsyncElasticAveragingRule

            pull = config.beta / context.members.size
            return AsyncElasticAveragingRule(config.period, pull, context)
        case Elastic():
            from hpctrain.research.sync.elastic_averaging import ElasticAveragingRule

            return ElasticAveragingRule(config, context)
        case Downpour():
            from hpctrain.research.sync.downpour import DownpourRule

            return DownpourRule(config, context)
        case Gossip():
            from hpctrain.research.sync.gossip import GossipRule

            config.require_replicas(context.members.size)
            return GossipRule(config, context)
        case FedAware():
            from hpctrain.research.sync.fedaware import FedAwareRule

            return FedAwareRule(config, context)
        case Qsparse():
            from hpctrain.research.sync.qsparse import QsparseLocalSgdRule

            return QsparseLocalSgdRule(config, context)
    raise config.missing_build_error()


def build_sync_rules(
    configs: Sequence[SyncConfig],
    scopes: ScopeResolver,
    replicas: ReplicaLayout,
    comm: Communicator,
    pool: CollectivesPool,
    flat: FlatModel,
    optimizer: Optimizer | NoOpOptimizer,
    make_context: Callable[..., RuleContext],
    make_probe: Callable[[int], Callable[[], tuple[float, int]]] | None = None,
    shard_comm: Communicator | None = None,
) -> RuleChain:
    """Build the algorithms that synchronize separately training copies of the model (replicas).

    An example of such a sync rule is local SGD's periodic parameter averaging. `hpctrain train` and
    custom training loops both use this function. Collective.

    Args:
        configs: The configuration of each rule, the innermost scope first.
        scopes: Maps a scope to the group of each rank of `comm`.
        replicas: The replicas among these ranks.
        comm: The ranks.
        pool: Provides NCCL between them.
        flat: The model.
        optimizer: Its state is mixed or reset if a rule's `momentum` says so.
        make_context: Creates a `RuleContext` from the replica group, the payload and the probe.
        make_probe: Creates the function that computes the loss on a number of probe samples.
        shard_comm: The ranks over which FSDP shards the model.

    Raises:
        ConfigError: A rule's scope splits a replica, or some replicas are never synchronized.
    """
    scope_names = [config.scope for config in configs]
    groups_by_rule = assign_ranks_to_sync_groups(
        scope_names, scopes, comm.topology, replicas.replica_of_rank
    )
    check_groups_nested(configs, groups_by_rule)

    guard = OptimizerGuard(flat.parameters)
    for torch_optimizer in optimizer.list_torch_optimizers():
        guard.add_optimizer(torch_optimizer)
    reset = partial(guard.run_after_round, optimizer.reset)

    rules = []
    for number, (config, group_of) in enumerate(zip(configs, groups_by_rule, strict=True)):
        # The payload holds the tensors to synchronize: parameters, and possibly buffers and
        # momentum.
        mixed_state = optimizer.vectors if config.momentum == "mix" else {}
        reset_state = reset if config.momentum == "reset" else None
        payload = FlatParameterPacker(
            flat, mixed_state, replicas.replica_comm, config.buffers, reset_state
        )

        # The members are the replicas in this rank's group, such as those on its node.
        network_groups = scopes("group") if config.sums_inside_groups else None
        members = ReplicaGroup(
            comm,
            replicas.replica_of_rank,
            group_of,
            n=payload.size,
            pool=pool,
            shards=shard_comm,
            network_groups=network_groups,
        )

        probe = None
        if make_probe and config.probe_samples_wanted:
            probe = make_probe(config.probe_samples_wanted)
        context = make_context(members, payload, probe=probe)
        build = partial(build_rule, config, context)
        named = NamedSyncRule(
            name=f"{number}_{config.label}",
            rule=build(),
            payload=payload,
            restarts_after_outer=config.counts_from_start,
            build=build,
        )
        rules.append(named)
    return RuleChain(rules, guard)


def split_off_comparison_samples(run: Run, data: DataSets) -> tuple[Samples, Samples | None]:
    """Split off the training samples on which the losses of different model copies are compared.

    Returns the remaining training set and these probe samples, which are None if no configured
    synchronization algorithm needs any. Local.

    Raises:
        ConfigError: No samples would be left to train on.
    """
    count = max((rule.probe_samples_wanted for rule in run.sync), default=0)
    if not count:
        return data.train, None
    return hold_out_scoring_samples(data.train, count, run.seed)


def make_comparison_loss_fn(
    flat: FlatModel, spec: Spec, probe: Samples, replica_comm: Communicator, count: int
) -> Callable[[], tuple[float, int]]:
    """Return a function that computes the model's loss on fixed samples, to compare model copies.

    It evaluates this rank's share of the first `count` samples of `probe`, without gradients.

    The function returns the sum of the losses and the number of samples. Local.
    """
    start, stop = shard_bounds(count, replica_comm.rank, replica_comm.size)
    inputs, targets = probe.batch(np.arange(start, stop), epoch=0)
    device = flat.params_P.device
    inputs = inputs.to(device)
    targets = targets.to(device)

    @torch.no_grad()
    def forward() -> tuple[float, int]:
        if not len(targets):  # the replica has more ranks than there are samples
            return 0.0, 0
        flat.module.eval()
        loss_B, _ = per_sample_loss(flat.module, spec, inputs, targets)
        flat.train()
        return float(loss_B.double().sum()), len(targets)

    return forward
