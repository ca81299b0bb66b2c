"""Builds the gradient exchange that [exchange] describes, and a configured run's replicas."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, cast

from hpctrain.builders.optimizer import build_run_optimizer, has_private_gradient
from hpctrain.exchange.base import Exchange, adopt_exchange
from hpctrain.exchange.bucket_sizing import BucketSizing
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.config import (
    Auto,
    Delayed,
    Dense,
    ExchangeSettings,
    NoExchange,
    PowerSgd,
    Quantize,
    Topk,
)
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.optimizer.base import NoOpOptimizer, Optimizer
from hpctrain.params.flat import FlatModel
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_dense_reducer, register_horovod_process_sets
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.tensor_collectives import LazyCollectivesPool

if TYPE_CHECKING:
    from hpctrain.config.run_config import Run  # importing it would load every package's config


def build_exchange(config: ExchangeSettings, context: ExchangeContext) -> Exchange:
    """Create the object that combines the gradients of the ranks in every step. Collective.

    Raises:
        ConfigError: The exchange does not support the model's dtype.
    """
    if hasattr(config, "build"):
        return cast("Exchange", config.build(context))
    return build_builtin_exchange(config, context)


def build_builtin_exchange(config: ExchangeSettings, context: ExchangeContext) -> Exchange:
    """Create a built-in class's exchange, also for a subclass whose `build` wraps it.

    Collective.
    """
    optimizer = context.optimiser
    match config:
        case Dense():
            return _build_dense(config, context)
        case Auto() if optimizer and config.uses_dense_allreduce(optimizer):
            return _build_dense(config.to_dense_config(optimizer.kind), context)
        case Topk() | Auto():
            return _build_topk(config, context)
        case PowerSgd():
            from hpctrain.research.exchange.powersgd import PowerSgdExchange

            return PowerSgdExchange(config, context.flat, context.comm)
        case Quantize():
            from hpctrain.research.exchange.quantize import QuantizeExchange

            return QuantizeExchange(config, context.flat, context.comm, context.seed)
        case Delayed():
            from hpctrain.research.exchange.delayed_allreduce import DelayedAllreduceExchange

            return DelayedAllreduceExchange(context.flat, context.comm.duplicate(), config.delay)
        case NoExchange():
            from hpctrain.exchange.no_exchange import NoCommunicationExchange

            return NoCommunicationExchange(context.flat)
    raise config.missing_build_error()


def _build_dense(config: Dense, context: ExchangeContext) -> Exchange:
    from hpctrain.exchange.dense_allreduce import build_dense_exchange

    return build_dense_exchange(config, context)


def _build_topk(config: Topk | Auto, context: ExchangeContext) -> Exchange:
    from hpctrain.exchange.topk.topk_exchange import TopkExchange

    build_tuner = None
    if config.tune:
        from hpctrain.research.exchange.density_tuner import build_density_tuner

        build_tuner = build_density_tuner
    if config.algorithm != "exclusive":
        return TopkExchange(config, context, build_tuner)
    from hpctrain.research.exchange.exclusive_topk import ExclusivePartitions

    return TopkExchange(config, context, build_tuner, ExclusivePartitions)


def build_exchange_and_optimizer(
    run: Run,
    comm: Communicator,
    flat: FlatModel,
    scopes: RankGroupResolver,
    sizing: BucketSizing,
    connections: ExitStack,
    node_defaults: NodeDefaults,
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
        may_perturb_parameters=bool(run.regulariser),
        run_sizing=sizing,
        group=network_group,
        seed=run.seed,
        pool=pool,
        scopes=scopes,
        has_private_gradient=has_private_gradient(run),
        node_defaults=node_defaults,
    )

    with warn_if_slow("connecting the ranks to exchange gradients"):
        settings = run.exchange.for_device(on_cpu=context.on_host)
        horovod_groups = settings.horovod_groups(replicas.replica_of_rank, comm.topology.node_of)
        if horovod_groups:
            # Registering is collective over the whole job, so the exchange cannot do it: it has
            # only its replica's communicator.
            register_horovod_process_sets(comm, horovod_groups, run.watchdog.warn_s)
        exchange = adopt_exchange(build_exchange(run.exchange, context))

    optimizer = build_run_optimizer(run, flat, exchange)
    optimizer.distribute_work(replicas.replica_comm)

    replicas = replicas.with_sender_counts(comm, exchange.state())
    return replicas, exchange, optimizer
