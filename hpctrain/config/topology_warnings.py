"""Warn if a job's layout of nodes and ranks makes a configured method ineffective or invalid.

Nothing here imports MPI, NumPy or torch, so the check can run on a login node before submission.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from hpctrain.config.run_config import Run
from hpctrain.errors import ConfigError, UsageError
from hpctrain.exchange import Dense, ExchangeConfig
from hpctrain.sync.config import RuleTable
from hpctrain.sync.replica_layout import assign_ranks_to_sync_groups
from hpctrain.transport.network_hierarchy import HardwareHierarchy
from hpctrain.transport.topology import Topology

MAX_CHECKED_RANKS = 65_536
"""The check of a layout needs memory for every rank. Larger jobs are checked at their start."""
_MAX_LEADER_REPLICAS = 4
"""With more replicas than this, Leader SGD as the only [[sync]] rule loses several percentage
points of accuracy.
"""
_MAX_TINY_MICRO_BATCH = 4
_ADVISED_MICRO_BATCH = 32
_MORE_RANKS = "start two or more ranks per node (--ranks-per-node 2)"


def job_layout_warnings(
    run: Run, nodes: int, ranks_per_node: int, *, gpus: bool = False
) -> list[str]:
    """Warn of communication settings that are useless or invalid for a planned job size.

    The warnings are returned as strings, before the job is submitted.

    Switches and NUMA domains are known only to a running job. If a scope depends on them, only the
    batch size is checked.

    Args:
        run: The configuration.
        nodes: The number of nodes of the job.
        ranks_per_node: The number of ranks on each of them.
        gpus: True if the job has GPUs, which `train.device = "auto"` then uses.
    """
    levels = HardwareHierarchy.from_node_and_rank_counts(nodes, ranks_per_node)
    topology = levels.topology
    try:
        if run.topology.simulated_nodes:
            topology = topology.with_simulated_nodes(run.topology.simulated_nodes)
            levels = replace(levels, topology=topology)
        scopes = partial(levels.group_id_per_rank, groups=run.topology.groups)
        run.batch.require_ranks(topology.size)
        if run.depends_on_detected_hardware():
            return list(small_batch_warnings(run, topology.size))
        replica_of = scopes(run.exchange.scope)
        rule_scopes = [rule.scope for rule in run.sync]
        by_rule = assign_ranks_to_sync_groups(rule_scopes, scopes, topology, replica_of)
        for rule, group_of in zip(run.sync, by_rule, strict=True):
            for count in _count_group_members(replica_of, group_of):
                rule.require_replicas(count)
    except (ConfigError, UsageError) as error:
        return [f"a start on {topology.describe()} will be refused: {error}"]
    on_cpu = run.train.device == "cpu" or (run.train.device == "auto" and not gpus)
    warnings = ineffective_comm_warnings(run, topology, replica_of, by_rule, on_cpu=on_cpu)
    return [*small_batch_warnings(run, topology.size), *warnings]


def small_batch_warnings(run: Run, ranks: int) -> Iterator[str]:
    """Yield a warning if ranks would get no samples, or only tiny micro-batches."""
    if (batch := run.batch.largest) < ranks:
        yield (
            f"batch.batch_global = {batch} leaves {ranks - batch} of {ranks} ranks without a "
            f"sample in every step; set it to {ranks} or more, or start fewer ranks"
        )
    per_pass = run.batch.micro_for(ranks)
    if run.batch.micro_batch or per_pass is None:
        return
    largest_share = (batch + ranks - 1) // ranks  # rounded up
    if per_pass <= _MAX_TINY_MICRO_BATCH and per_pass < largest_share:
        yield (
            f"batch.batch_global = {run.batch.batch_global} on {ranks} rank(s) gives passes of "
            f"{per_pass} sample(s) even after the batch has grown, which is slow and harms batch "
            f"normalization; set batch.micro_batch = {min(largest_share, _ADVISED_MICRO_BATCH)}, "
            "or as many as fit in memory"
        )


def ineffective_comm_warnings(
    run: Run,
    topology: Topology,
    replica_of: Sequence[int],
    by_rule: Sequence[Sequence[int]],
    *,
    on_cpu: bool,
) -> list[str]:
    """Return a warning, with a fix, for each communication setting without effect here.

    An example is gradient compression between nodes when all ranks share one node.

    Args:
        run: The configuration.
        topology: The placement of all ranks on nodes.
        replica_of: Each rank's replica number.
        by_rule: Each rank's group number under each [[sync]] rule.
        on_cpu: True if the gradients are on CPUs.
    """
    if topology.size == 1:
        remedy = "start several ranks, as with mpirun -n 4"
        return [f"one rank: the [[sync]] rules do nothing here; {remedy}"] if run.sync else []
    warnings = ineffective_exchange_warnings(
        run.exchange, topology, replica_of, on_cpu=on_cpu, share_gpus=run.train.share_gpus
    )
    return [
        *warnings,
        *_useless_param_sync_warnings(run, topology, replica_of, by_rule),
        *sync_scaling_warnings(run.sync, topology, replica_of, by_rule),
    ]


def sync_scaling_warnings(
    rules: Sequence[RuleTable],
    topology: Topology,
    replica_of: Sequence[int],
    by_rule: Sequence[Sequence[int]],
) -> Iterator[str]:
    """Yield warnings for [[sync]] rules that cost too much traffic or accuracy at this scale."""
    for rule, group_of in zip(rules, by_rule, strict=True):
        n_replicas = max(_count_group_members(replica_of, group_of))
        n_nodes = max(_count_group_members(topology.node_of, group_of))
        if warning := rule.traffic_warning(min(n_replicas, n_nodes)):
            yield warning

    # Replicas that a rule other than Leader SGD synchronizes count as one replica.
    count = len(set(replica_of))
    for rule, group_of in zip(rules, by_rule, strict=True):
        if rule.kind != "leader":
            count = min(count, len(set(group_of)))
    if count > _MAX_LEADER_REPLICAS and any(rule.kind == "leader" for rule in rules):
        yield (
            f"only Leader SGD joins {count} replicas, and it discards most of what all but the "
            "leader learn, which costs accuracy. Train one model with top-k and slice leaders "
            'instead: the example `full`, or exchange=Topk(), groups="auto" in a script'
        )


def ineffective_exchange_warnings(
    exchange: ExchangeConfig,
    topology: Topology,
    replica_of: Sequence[int],
    *,
    on_cpu: bool,
    share_gpus: bool = False,
) -> Iterator[str]:
    """Yield a warning if gradient averaging or compression is set up where ranks have no peers."""
    ranks = range(topology.size)
    if exchange.scope == "rank":
        return
    one_per_node = topology.n_nodes == topology.size
    if max(_count_group_members(ranks, replica_of)) == 1:
        if exchange == Dense(scope="node"):
            # This setting only makes each node a replica, so no requested method goes unused.
            return
        method = "dense all-reduce" if exchange.kind == "dense" else f"{exchange.kind} exchange"
        remedy = f"{_MORE_RANKS}, or " if one_per_node else ""
        layout = f"one rank per {'node' if one_per_node else 'replica'}"
        yield f'{layout}: there is no {method} here; {remedy}set exchange.scope = "size:2"'
        return
    by_horovod = exchange.for_device(on_cpu=on_cpu).horovod_groups(replica_of, topology.node_of)
    if by_horovod and max(_count_group_members(ranks, by_horovod)) == 1:
        yield f"one rank per node: Horovod has no dense all-reduce to run here; {_MORE_RANKS}"
    warning = exchange.single_node_warning(on_cpu=on_cpu, share_gpus=share_gpus)
    if warning and max(_count_group_members(topology.node_of, replica_of)) == 1:
        yield warning


def _useless_param_sync_warnings(
    run: Run, topology: Topology, replica_of: Sequence[int], by_rule: Sequence[Sequence[int]]
) -> Iterator[str]:
    """Yield a warning for each parameter synchronization method that has nothing to synchronize.

    That is so if each of its groups of ranks holds only one model replica.
    """
    has_one_replica = max(replica_of) == 0
    if run.sync and has_one_replica:
        kinds = " and ".join(dict.fromkeys(rule.kind for rule in run.sync))
        key = "topology.groups" if run.exchange.scope == "group" else "exchange.scope"
        # Suggest a size that gives at least two replicas.
        size = 2 if topology.size > 2 else 1
        if topology.n_nodes > 1:
            size = len(topology.ranks_on_node(0))
        yield (
            f"one {'group' if run.exchange.scope == 'group' else 'replica'}: the [[sync]] rules "
            f'({kinds}) do nothing here; set {key} = "size:{size}", or use more nodes'
        )
        return
    for rule, group_of in zip(run.sync, by_rule, strict=True):
        if max(_count_group_members(replica_of, group_of)) == 1:
            wider = "widen the rule's scope"
            if rule.scope == "group" and run.exchange.scope != "group":
                ranks_per_replica = replica_of.count(0)
                wider = f'set topology.groups = "size:{2 * ranks_per_replica}"'
            elif rule.scope == "node" and topology.n_nodes == topology.size:
                wider = _MORE_RANKS
            problem = f"the [[sync]] rule {rule.kind} over {rule.scope} does nothing here"
            yield f"one replica per group: {problem}; {wider}"


def _count_group_members(members: Sequence[Hashable], groups: Sequence[Hashable]) -> list[int]:
    """Count the distinct members, such as replicas or nodes, in each group of ranks.

    `members` and `groups` both have one entry per rank.
    """
    pairs = dict.fromkeys(zip(members, groups, strict=True))
    return list(Counter(group for _, group in pairs).values())
