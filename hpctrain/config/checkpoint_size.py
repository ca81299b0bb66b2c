"""Estimates the size of a checkpoint from a configuration and a job's layout, without torch."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from hpctrain.config.run_config import Run
from hpctrain.errors import ConfigError, UsageError
from hpctrain.optimizer.config import Sgd
from hpctrain.runs.checkpoint.size_estimate import CheckpointSize
from hpctrain.sync.config import SavedVectors
from hpctrain.sync.replica_layout import assign_ranks_to_sync_groups
from hpctrain.transport.network_hierarchy import HardwareHierarchy


def estimate_bytes_per_parameter(
    run: Run, nodes: int, ranks_per_node: int
) -> CheckpointSize | None:
    """Return a checkpoint's bytes per parameter.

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
        vectors += rule.checkpoint_vectors(len(set(replica_of)), len(set(group_of)))
    exact = sum(count * copies for count, copies in vectors)
    # Only an exact checkpoint stores these residuals separately. A compact checkpoint adds them to
    # the other residuals.
    exact += _count_leader_residuals(run, levels)
    itemsize = 8 if run.train.dtype == "float64" else 4
    dropped = sum(rule.n_optional_vectors for rule in run.sync)
    compact = sum(count for count, _ in vectors) - dropped
    return CheckpointSize(exact, compact).times(itemsize)


def _count_leader_residuals(run: Run, levels: HardwareHierarchy) -> int:
    """Return the number of groups of nodes that keep an extra top-k error-feedback residual.

    A group's residual is held by its slice leaders, the ranks that each exchange one slice of the
    gradient with the other groups.
    """
    if run.exchange.kind != "topk" or run.exchange.scope != "world":
        return 0
    try:
        n_groups = len(set(levels.group_id_per_rank("group", run.topology.groups)))
    except UsageError:  # only the running job knows its switches
        return 0
    return n_groups if 1 < n_groups < levels.topology.n_nodes else 0


def _model_vectors(run: Run, replica_of: Sequence[int], node_of: Sequence[int]) -> SavedVectors:
    """Count the model-sized vectors that the model, optimizer and gradient exchange save.

    Each returned pair holds a number of vectors, and the number of distinct copies of those vectors
    over all ranks.
    """
    exchange = run.exchange
    optimizer = run.optimiser
    moments = 2  # Assume two moment vectors, as in Adam.
    if isinstance(optimizer, Sgd):
        moments = 1 if optimizer.momentum > 0 else 0
    n_ranks = len(replica_of)
    n_replicas = len(set(replica_of))
    # A node counts once for each replica that has ranks on it.
    n_nodes = len(set(zip(replica_of, node_of, strict=True)))
    n_weight_vectors = 2 if run.train.average else 1
    weights = (n_weight_vectors, n_replicas)
    if n_ranks == n_replicas:  # replicas of one rank exchange no gradients
        return [weights, (moments, n_replicas)]
    residuals = exchange.count_residuals(optimizer, n_replicas, n_nodes, n_ranks)
    # A delayed exchange holds one pending gradient for each step of its delay.
    if not residuals:
        return [weights, (moments + exchange.steps_late, n_replicas)]
    if exchange.keeps_moments(optimizer):
        return [weights, (1 + moments, residuals)]  # each residual has its own moments
    return [weights, (moments + exchange.steps_late, n_replicas), (1, residuals)]
