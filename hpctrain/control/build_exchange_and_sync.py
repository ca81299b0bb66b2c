"""Builds the communicating parts of training: gradient reduction and model synchronization.

A replica is a group of ranks that reduce their gradients together and so hold identical
parameters. Sync rules, such as local SGD's periodic averaging, synchronize different replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.control.build_optimizer import build_optimizer, has_private_gradient
from hpctrain.control.device_setup import check_same_gpu_model
from hpctrain.data.replica_probe_set import hold_out_scoring_samples
from hpctrain.data.spec import DataSets, Samples, Spec
from hpctrain.exchange.base import Exchange, adopt_exchange
from hpctrain.exchange.bucket_sizing import BucketSizing
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.models.loss import per_sample_loss
from hpctrain.optimizer.base import NoOpOptimizer, Optimizer
from hpctrain.params.flat import FlatModel
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.state import shard_bounds
from hpctrain.sync.config import SyncConfig
from hpctrain.sync.optimizer_guard import OptimizerGuard
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import ReplicaLayout, ScopeResolver, assign_ranks_to_sync_groups
from hpctrain.sync.rule import RuleContext
from hpctrain.sync.rule_chain import NamedSyncRule, RuleChain
from hpctrain.sync.rule_order import check_groups_nested
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_dense_reducer, register_horovod_process_sets
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.tensor_collectives import CollectivesPool, LazyCollectivesPool

if TYPE_CHECKING:
    from hpctrain.config.run_config import Run  # importing it would load every package's config


def build_exchange_and_optimizer(
    run: Run,
    comm: Communicator,
    flat: FlatModel,
    scopes: RankGroupResolver,
    sizing: BucketSizing,
    connections: ExitStack,
) -> tuple[ReplicaLayout, Exchange, Optimizer | NoOpOptimizer]:
    """Build the optimizer and the object that reduces gradients across ranks.

    The ranks are first divided into replicas, which are groups that reduce their gradients together
    and so hold identical parameters; that layout is returned too. Closing `connections` ends the
    exchange's collectives on tensors. Collective.

    Raises:
        HpctrainError: The exchange does not fit these ranks.
    """
    device = flat.params_P.device
    replicas = ReplicaLayout.from_replica_indices(comm, scopes(run.exchange.scope))
    make_reducer = partial(
        make_dense_reducer,
        comm=replicas.replica_comm,
        device=device,
        stall_check_s=run.watchdog.warn_s,
        abort_s=run.watchdog.abort_s or None,  # 0 means no timeout
        gradient_bytes=flat.grads_P.nbytes,
    )
    for regularizer in run.regulariser:
        if regularizer.draws_on_device:
            # A replica's ranks must draw equal random numbers, which depend on the GPU model.
            check_same_gpu_model(replicas.replica_comm, device, regularizer.kind)

    pool = LazyCollectivesPool(replicas.replica_comm)
    connections.callback(pool.close)
    network_group = None
    if run.exchange.sums_inside_groups:  # with the slice leaders of `transport/multi_leader/`
        network_group = scopes("group")[comm.rank]
    context = ExchangeContext(
        flat,
        replicas.replica_comm,
        make_reducer,
        run.optimiser,
        moved=bool(run.regulariser),
        run_sizing=sizing,
        group=network_group,
        seed=run.seed,
        pool=pool,
        scopes=scopes,
        has_private_gradient=has_private_gradient(run),
    )

    with warn_if_slow("connecting the ranks to exchange gradients"):
        settings = run.exchange.for_device(on_cpu=context.on_host)
        horovod_groups = settings.horovod_groups(replicas.replica_of_rank, comm.topology.node_of)
        if horovod_groups:
            # Registering is collective over the whole job, so the exchange cannot do it: it has
            # only its replica's communicator.
            register_horovod_process_sets(comm, horovod_groups, run.watchdog.warn_s)
        # The section's `kind` has chosen the class in `exchange/config.py` whose `build` runs.
        exchange = adopt_exchange(run.exchange.build(context))

    optimizer = build_optimizer(run, flat, exchange)
    optimizer.distribute_work(replicas.replica_comm)

    replicas = replicas.with_sender_counts(comm, exchange.state())
    return replicas, exchange, optimizer


def build_sync_rules(
    configs: Sequence[SyncConfig],
    scopes: ScopeResolver,
    replicas: ReplicaLayout,
    comm: Communicator,
    pool: CollectivesPool,
    flat: FlatModel | FsdpShards,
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

        # `config.build` creates the rule that the section's `kind` selects (`sync/config.py`).
        probe = None
        if make_probe and config.probe_samples_wanted:
            probe = make_probe(config.probe_samples_wanted)
        context = make_context(members, payload, probe=probe)
        build = partial(config.build, context)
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
