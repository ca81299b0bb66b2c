"""Find the NUMA domain (usually one socket's memory) that a rank is bound to.

This reads Linux's sysfs, which is the same everywhere. MPI's hardware-guided split is not portable:
Open MPI 4 refuses it, Open MPI 5 and MPICH use different names, and the standard guarantees none.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.transport.topology import Topology, labels_to_dense_ids

_DOMAINS = Path("/sys/devices/system/node")


def current_numa_domain(cores: set[int] | None = None, domains: Path = _DOMAINS) -> int | None:
    """Return the NUMA domain that contains all cores this process may use, or None.

    Args:
        cores: Core numbers; by default this process's CPU affinity.
        domains: A directory with nodeN/cpulist for each domain, holding text such as "0-3,8".
    """
    cores = set(os.sched_getaffinity(0)) if cores is None else cores
    for folder in sorted(domains.glob("node[0-9]*")):
        if cores <= parse_cpu_list((folder / "cpulist").read_text()):
            return int(folder.name.removeprefix("node"))
    return None


def group_ranks_by_numa(domains: Sequence[int | None], topology: Topology) -> tuple[int, ...]:
    """Return each rank's group number, with one group per NUMA domain of each node.

    Args:
        domains: The NUMA domain of every rank.
        topology: The node placement of the same ranks.

    Raises:
        UsageError: A rank is not bound to a single domain.
    """
    if unbound := [rank for rank, domain in enumerate(domains) if domain is None]:
        raise UsageError(
            'cannot form groups by "numa": '
            f"every rank must be bound to one NUMA domain; rank {unbound[0]} on "
            f"{topology.hosts[unbound[0]]} is not. Start with mpirun --map-by numa --bind-to core, "
            'or use "node"'
        )
    return labels_to_dense_ids(list(zip(topology.node_of, domains, strict=True)))


def parse_cpu_list(text: str) -> set[int]:
    """Parse a Linux CPU list such as "0-3,8" into core numbers, ignoring invalid parts."""
    cores: set[int] = set()
    for part in text.strip().split(","):
        if match := re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?", part):
            first = int(match[1])
            last = int(match[2] or first)
            cores.update(range(first, last + 1))
    return cores
