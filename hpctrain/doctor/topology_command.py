"""The `hpctrain topology` command: gather the hardware hierarchy of a launch and print it."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from hpctrain.doctor.run_doctor import start, tell
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.hierarchy import Address, Levels, find_switches
from hpctrain.transport.launcher_env import launch_from_environment
from hpctrain.transport.numa import own_domain
from hpctrain.transport.topology import Topology


@dataclass(frozen=True)
class Survey:
    """The switches, nodes and NUMA domains of a launch, and the grouping of its ranks."""

    levels: Levels
    groups: tuple[int, ...]
    """The group number of each rank."""

    def to_json(self) -> str:
        """Serialize the nodes (ranks, switches, NUMA domains) and the groups as JSON. Local."""
        topology, paths = self.levels.topology, self.levels.switches.above
        nodes = [
            {
                "host": topology.hosts[ranks[0]],
                "ranks": list(ranks),
                "switches": None if paths is None else list(paths[ranks[0]]),
                "numa": [self.levels.domains[rank] for rank in ranks],
            }
            for ranks in topology.ranks_by_node
        ]
        groups: list[list[int]] = [[] for _ in set(self.groups)]
        for rank, group in enumerate(self.groups):
            groups[group].append(rank)
        content: dict[str, Any] = {
            "format": 1,
            "ranks": topology.size,
            "nodes": nodes,
            "switches_unknown": self.levels.switches.reason if paths is None else None,
            "groups": groups,
        }
        return json.dumps(content, indent=1)


def survey(comm: Communicator, environment: Mapping[str, str], rule: str) -> Survey:
    """Gather the hardware hierarchy and group the ranks, identically on all ranks. Collective.

    Args:
        comm: All ranks.
        environment: This rank's environment variables.
        rule: The grouping rule, such as "node"; see `Hierarchy.group_ranks`.

    Raises:
        UsageError: On all ranks, if the rule cannot be applied.
    """
    hierarchy = Levels.of(comm, environment)
    return Survey(hierarchy, hierarchy.groups(rule))


def alone() -> Levels:
    """Return the hardware hierarchy of a single process that has no launcher. Local."""
    topology = Topology.from_labels([0], [socket.gethostname()])
    address = Address.of(topology.hosts[0], os.environ)
    return Levels(topology, find_switches([address], topology), (own_domain(),))


def run(rule: str, show: Callable[[Survey], int]) -> int:
    """Gather this launch's topology, print it on one rank, and return the exit code. Collective.

    Args:
        rule: The grouping rule, such as "node".
        show: Prints the result and returns the exit code; called on one rank.

    Raises:
        UsageError: The rule cannot be applied.
        BackendError: MPI could not be initialized.
    """
    launch = launch_from_environment()
    if launch.family == "none":
        hierarchy = alone()
        return show(Survey(hierarchy, hierarchy.groups(rule)))
    context = start(launch)
    with context.guard.guarded():
        report = survey(context.comm, os.environ, rule)
        return tell(context.comm, report if context.comm.rank == 0 else None, show)
