"""Run every doctor check that needs only the collected facts of all ranks. Runs on rank 0."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from hpctrain.doctor import (
    container_checks,
    job_allocation,
    node_checks,
    software_checks,
    topology_checks,
)
from hpctrain.doctor.facts import Facts
from hpctrain.doctor.finding import Finding
from hpctrain.transport.topology import Topology, name_ranks


def judge(ranks: Sequence[Facts], topology: Topology) -> list[Finding]:
    """Run all checks on the collected facts, and return the findings in report order. Local.

    Args:
        ranks: The facts of all ranks, in rank order.
        topology: The node placement of the same ranks.
    """
    return [
        *software_checks.launcher(ranks),
        *software_checks.mpi(ranks),
        *software_checks.thread_level(ranks),
        *software_checks.torch(ranks),
        *software_checks.horovod(ranks),
        *software_checks.numba(ranks),
        *software_checks.versions(ranks),
        *node_checks.node_map(ranks, topology),
        *topology_checks.check(ranks, topology),
        *node_checks.cores(ranks, topology),
        *node_checks.gpus(ranks, topology),
        *node_checks.limits(ranks),
        *node_checks.temporary(ranks),
        *node_checks.shared_memory(ranks),
        *container_checks.container(ranks),
        *container_checks.namespaces(ranks, topology),
        *container_checks.user_packages(ranks),
        *job_allocation.check(ranks),
        *unknown(ranks),
    ]


def unknown(ranks: Sequence[Facts]) -> Iterable[Finding]:
    """Yield a note for each fact that could not be determined, with the affected ranks."""
    failures: dict[tuple[str, str], list[int]] = {}
    for rank in ranks:
        for fact, error in rank.unknown.items():
            failures.setdefault((fact, error), []).append(rank.rank)
    for (fact, error), affected in failures.items():
        text = f"{fact} is unknown ({name_ranks(affected)}): {error}"
        yield Finding("unknown", "note", text, values={"fact": fact, "ranks": affected})
