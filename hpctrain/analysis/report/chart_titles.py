"""Chart titles for the statistics of the synchronization rules."""

from __future__ import annotations

from collections.abc import Iterable

_STATISTICS = {
    "leader": "Replica that leads",
    "leader_score": "Score of the leader",
    "leader_share": "Share of recent rounds won by the leader",
    "consensus_distance": "Distance of the replicas from their average",
    "replica_diversity": "Diversity of the replicas' updates",
    "period": "Steps per round",
    "outer_lr": "Outer learning rate",
    "drift": "Steady part of the replicas' updates",
    "centre_distance": "Distance of the replicas from the center",
    "centre_version": "Updates of the center",
    "exchanges": "Exchanges with the center",
    "pulls": "Pulls towards the leader",
    "staleness": "Staleness of the leader's parameters",
    "memory_norm": "Norm of the error-feedback residual",
    "direction_norm": "Norm of the common update",
    "largest_weight": "Largest weight of a replica",
}


def replica_sync_chart_titles(names: Iterable[str]) -> dict[str, str]:
    """Return a chart title for each metric that is logged when model replicas synchronize.

    Metrics have names such as "0_leader.leader_score". If several synchronization methods are
    configured, each title says to which one it belongs.
    """
    parts = {name: name.partition(".") for name in names}
    several = len({rule for rule, _, _ in parts.values()}) > 1
    titles = {}
    for name, (rule, _, statistic) in parts.items():
        titles[name] = _STATISTICS.get(statistic) or statistic.replace("_", " ").capitalize()
        position, _, kind = rule.partition("_")
        if several and position.isdecimal():
            titles[name] += f" (rule {int(position) + 1}: {kind})"
    return titles
