"""Estimates the size of a checkpoint from a configuration and a job's layout, without torch."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from hpctrain.config.run_config import Run
from hpctrain.errors import ConfigError, UsageError
from hpctrain.exchange import config as exchanges
from hpctrain.optimiser.config import Sgd
from hpctrain.runs.checkpoint.size_estimate import CheckpointSize
from hpctrain.sync import config as rules
from hpctrain.sync.outer_optimiser import Orthogonal
from hpctrain.sync.replica_layout import assign_ranks_to_sync_groups
from hpctrain.transport.network_hierarchy import HardwareHierarchy

_Vectors = list[tuple[int, int]]
"""Pairs of a number of vectors of the model's size, and of how many copies of them differ."""


def estimate_bytes_per_parameter(
    run: Run, nodes: int, ranks_per_node: int
) -> CheckpointSize | None:
    """Return a checkpoint's bytes per parameter. Local.

    An optimizer class is assumed to keep two vectors, as Adam does. The result is None if the
    layout is invalid, or depends on switches or NUMA domains, which only a running job knows.
    """
    if run.depends_on_detected_hardware():
        return None
    levels = HardwareHierarchy.from_node_and_rank_counts(nodes, ranks_per_node)
    scopes = partial(levels.group_id_per_rank, groups=run.topology.groups)
    try:
        replica_of = scopes(run.exchange.scope)
        names = [rule.scope for rule in run.sync]
        by_rule = assign_ranks_to_sync_groups(names, scopes, levels.topology, replica_of)
    except (ConfigError, UsageError):
        return None
    vectors = _model_vectors(run, replica_of, levels.topology.node_of)
    for rule, group_of in zip(run.sync, by_rule, strict=True):
        vectors += _rule_vectors(rule, len(set(replica_of)), len(set(group_of)))
    exact = sum(count * copies for count, copies in vectors)
    itemsize = 8 if run.train.dtype == "float64" else 4
    dropped = sum(isinstance(getattr(rule, "outer", None), Orthogonal) for rule in run.sync)
    dropped += sum(isinstance(rule, rules.Average) and rule.is_scheduled for rule in run.sync)
    return CheckpointSize(exact, sum(count for count, _ in vectors) - dropped).times(itemsize)


def _model_vectors(run: Run, replica_of: Sequence[int], node_of: Sequence[int]) -> _Vectors:
    """Return the vectors of the model, the optimizer and the gradient exchange."""
    exchange, optimizer = run.exchange, run.optimiser
    moments = int(optimizer.momentum > 0) if isinstance(optimizer, Sgd) else 2
    n_ranks, n_replicas = len(replica_of), len(set(replica_of))
    n_nodes = len(set(zip(replica_of, node_of, strict=True)))
    weights = (1 + bool(run.train.average), n_replicas)
    if n_ranks == n_replicas:
        return [weights, (moments, n_replicas)]
    is_auto_dense = isinstance(exchange, exchanges.Auto) and exchange.uses_dense_allreduce(
        optimizer
    )
    residuals: _Vectors = []
    if is_auto_dense or (isinstance(exchange, exchanges.Dense) and exchange.wire_bits):
        residuals = [(1, n_nodes if n_nodes > n_replicas else n_ranks)]
    elif isinstance(exchange, exchanges.TopkSettings):
        groups = n_nodes if exchange.hierarchy else n_ranks
        if exchange.gives == "update":  # each group keeps the optimizer's moments
            return [weights, (1 + moments, groups)]
        residuals = [(1, groups)]
    elif isinstance(exchange, exchanges.PowerSgd | exchanges.Quantise):
        residuals = [(1, n_ranks)]
    return [weights, (moments + exchange.steps_late, n_replicas), *residuals]


def _rule_vectors(rule: rules.RuleTable, n_replicas: int, n_groups: int) -> _Vectors:
    """Return the vectors that a synchronization rule saves."""
    if isinstance(rule, rules.Qsparse):
        return [(1, n_groups), (1, n_replicas)]
    if isinstance(rule, rules.Average) and rule.is_scheduled:
        return [(3, n_groups)]
    if isinstance(rule, rules.Average):
        keeps_start = rule.adapt == "diversity" or rule.wire_dtype == "int4"
        return [(2 if rule.outer else int(keeps_start), n_groups)]
    if isinstance(rule, rules.Elastic | rules.Downpour):
        return [(1, n_groups)]
    if isinstance(rule, rules.FedAware):
        return [(2, n_replicas)]
    return [(int(isinstance(rule, rules.Leader) and bool(rule.drip)), n_replicas)]
