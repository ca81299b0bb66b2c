"""Builds what joins ranks: the exchange of each replica, and the rules that reconcile replicas."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.data.probe_set import reserve
from hpctrain.data.spec import DataSets, Samples, Spec
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.context import ExchangeContext
from hpctrain.models.flat import FlatModel
from hpctrain.models.loss import per_sample_loss
from hpctrain.optimiser.base import AppliedUpdate, Optimiser
from hpctrain.runs.io_timeout import told
from hpctrain.state import shard_bounds
from hpctrain.sync.config import SyncConfig
from hpctrain.sync.payload import Held, TravellingVector
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replicas import Replicas, Scopes, rule_groups
from hpctrain.sync.rule import RuleContext
from hpctrain.sync.rule_chain import NamedRule, Rules
from hpctrain.trainer.device_setup import require_equal_gpus
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_reducer, prepare_horovod
from hpctrain.transport.hierarchy import Levels

if TYPE_CHECKING:
    from hpctrain.config.run_config import Run  # which loads the tables of all rooms


def find_scopes(run: Run, comm: Communicator) -> Scopes:
    """Collective. What each scope of the configuration means on these ranks.

    Raises:
        UsageError: the groups do not fit the ranks, or the switches are unknown.
    """
    return partial(Levels.of(comm, os.environ).scope, groups=run.topology.groups)


def connect(
    run: Run, comm: Communicator, flat: FlatModel, scopes: Scopes
) -> tuple[Replicas, Exchange, Optimiser | AppliedUpdate]:
    """Collective. The exchange of a replica's ranks, and the optimiser that takes what it gives.

    Raises:
        HpctrainError: the exchange does not fit these ranks.
    """
    device = flat.params_P.device
    replicas = Replicas.make(comm, scopes(run.exchange.scope))
    reducers = partial(
        make_reducer,
        comm=replicas.inside,
        device=device,
        stall_check_s=run.watchdog.warn_s,
        abort_s=run.watchdog.abort_s or None,
    )
    for regulariser in run.regulariser:
        if regulariser.draws_on_device:
            require_equal_gpus(replicas.inside, device, regulariser.kind)
    context = ExchangeContext(
        flat, replicas.inside, reducers, run.optimiser, moved=bool(run.regulariser)
    )
    with told("connecting the ranks to exchange gradients"):
        if groups := run.exchange.horovod_groups(replicas.of_rank, comm.topology.node_of):
            prepare_horovod(comm, groups, run.watchdog.warn_s)
        exchange = run.exchange.build(context)
    optimiser = (
        AppliedUpdate() if exchange.gives == "update" else run.optimiser.build(flat, exchange.shard)
    )
    optimiser.divide(replicas.inside)
    return replicas.with_parties(comm, exchange.state()), exchange, optimiser


def make_rules(
    tables: Sequence[SyncConfig],
    scopes: Scopes,
    replicas: Replicas,
    comm: Communicator,
    flat: FlatModel,
    optimiser: Optimiser | AppliedUpdate,
    make_context: Callable[..., RuleContext],
    make_probe: Callable[[int], Callable[[], tuple[float, int]]] | None = None,
    held: Held | None = None,
) -> Rules:
    """Collective. Rules at work, of a run or of a loop of one's own.

    Args:
        tables: The rules, the innermost scope first.
        scopes: What their scopes mean on the ranks of `comm`.
        replicas: Among these ranks.
        comm: The ranks.
        flat: The model.
        optimiser: Whose memory may travel.
        make_context: `RuleContext`, but for members, payload and probe.
        make_probe: Makes a probe of so many samples.
        held: As of `TravellingVector`.

    Raises:
        ConfigError: a rule's scope cuts a replica, or some replicas never meet.
    """
    groups = rule_groups([table.scope for table in tables], scopes, comm.topology, replicas.of_rank)
    running = []
    for number, (table, group_of) in enumerate(zip(tables, groups, strict=True)):
        travels = optimiser.vectors if table.momentum == "mix" else {}
        forget = optimiser.reset if table.momentum == "reset" else None
        payload = TravellingVector(flat, travels, replicas.inside, table.buffers, forget, held)
        members = ReplicaGroup(comm, replicas.of_rank, group_of, payload.size)
        count = table.probe_samples_wanted
        probe = make_probe(count) if make_probe and count else None
        rule = table.build(make_context(members, payload, probe=probe))
        running.append(NamedRule(f"{number}_{table.label}", rule, payload))
    return Rules(running)


def reserve_probe(run: Run, data: DataSets) -> tuple[Samples, Samples | None]:
    """Local. The samples to train on, and those set aside to compare replicas on, if a rule asks.

    Raises:
        ConfigError: nothing would be left to train on.
    """
    wanted = max((rule.probe_samples_wanted for rule in run.sync), default=0)
    if not wanted:
        return data.train, None
    return reserve(data.train, wanted, run.seed)


def probe_forward(
    flat: FlatModel, spec: Spec, probe: Samples, inside: Communicator, count: int
) -> Callable[[], tuple[float, int]]:
    """Local. This rank's share of a pass over the first `count` probe samples: losses, samples."""
    start, stop = shard_bounds(count, inside.rank, inside.size)
    inputs, targets = probe.batch(np.arange(start, stop), epoch=0)
    device = flat.params_P.device
    inputs, targets = inputs.to(device), targets.to(device)

    @torch.no_grad()
    def forward() -> tuple[float, int]:
        if not len(targets):
            return 0.0, 0
        flat.module.eval()
        loss_B, _ = per_sample_loss(flat.module, spec, inputs, targets)
        flat.train()
        return float(loss_B.double().sum()), len(targets)

    return forward
