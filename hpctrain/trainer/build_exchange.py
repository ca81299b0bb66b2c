"""Builds the gradient exchange of a configured run, and the optimizer that follows it."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

from hpctrain.control.device_setup import check_same_gpu_model
from hpctrain.exchange.base import Exchange, adopt_exchange
from hpctrain.exchange.bucket_sizing import BucketSizing
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.optimizer.base import NoOpOptimizer, Optimizer
from hpctrain.params.flat import FlatModel
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.trainer.build_optimizer import build_optimizer, has_private_gradient
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_dense_reducer, register_horovod_process_sets
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.tensor_collectives import LazyCollectivesPool

if TYPE_CHECKING:
    from hpctrain.config.run_config import Run  # importing it would load every package's config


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
        # The section's `kind` has chosen the class in `exchange/config.py` whose `build` runs.
        exchange = adopt_exchange(run.exchange.build(context))

    optimizer = build_optimizer(run, flat, exchange)
    optimizer.distribute_work(replicas.replica_comm)

    replicas = replicas.with_sender_counts(comm, exchange.state())
    return replicas, exchange, optimizer
