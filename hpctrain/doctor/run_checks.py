"""The list of checks over the facts of all ranks. Local; rank 0 runs it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from hpctrain.doctor import (
    container_checks,
    job_allocation,
    node_checks,
    software_checks,
    topology_checks,
)
from hpctrain.doctor.facts import Facts
from hpctrain.doctor.finding import Finding, name_ranks
from hpctrain.transport.topology import Topology

CHECKS: tuple[Callable[[Sequence[Facts], Topology], Iterable[Finding]], ...] = (
    lambda ranks, topology: software_checks.launcher(ranks),
    lambda ranks, topology: software_checks.mpi(ranks),
    lambda ranks, topology: software_checks.thread_level(ranks),
    lambda ranks, topology: software_checks.torch(ranks),
    lambda ranks, topology: software_checks.horovod(ranks),
    lambda ranks, topology: software_checks.numba(ranks),
    lambda ranks, topology: software_checks.versions(ranks),
    node_checks.node_map,
    topology_checks.check,
    node_checks.cores,
    node_checks.gpus,
    lambda ranks, topology: node_checks.limits(ranks),
    lambda ranks, topology: node_checks.temporary(ranks),
    lambda ranks, topology: node_checks.shared_memory(ranks),
    lambda ranks, topology: container_checks.container(ranks),
    container_checks.namespaces,
    lambda ranks, topology: container_checks.user_packages(ranks),
    lambda ranks, topology: job_allocation.check(ranks),
    lambda ranks, topology: unknown(ranks),
)


def judge(ranks: Sequence[Facts], topology: Topology) -> list[Finding]:
    """Every check's findings, in the order of the report. Local.

    Args:
        ranks: The facts of all ranks, in rank order.
        topology: Of the same ranks.
    """
    return [finding for check in CHECKS for finding in check(ranks, topology)]


def unknown(ranks: Sequence[Facts]) -> Iterable[Finding]:
    """Facts that could not be found out."""
    seen: dict[tuple[str, str], list[int]] = {}
    for rank in ranks:
        for fact, why in rank.unknown.items():
            seen.setdefault((fact, why), []).append(rank.rank)
    for (fact, why), holders in seen.items():
        text = f"{fact} is unknown ({name_ranks(holders)}): {why}"
        yield Finding("unknown", "note", text, values={"fact": fact, "ranks": holders})
