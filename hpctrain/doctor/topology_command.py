"""The `hpctrain topology` command: gather the hardware hierarchy of a launch and print it."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from hpctrain.doctor.run_doctor import init_mpi, print_and_share_exit_code
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.network_hierarchy import (
    HardwareHierarchy,
    SlurmTopologyAddress,
    resolve_switch_paths,
)
from hpctrain.transport.numa import current_numa_domain
from hpctrain.transport.topology import Topology


@dataclass(frozen=True)
class TopologyReport:
    """The output of `hpctrain topology`: the switches, nodes and NUMA domains of a job's ranks.

    It also holds the group that each rank is assigned to.
    """

    hierarchy: HardwareHierarchy
    groups: tuple[int, ...]
    """The group number of each rank."""

    def to_json(self) -> str:
        """Serialize as JSON each node's ranks, switches and NUMA domains, and the rank groups.

        Local.
        """
        topology = self.hierarchy.topology
        paths = self.hierarchy.switches.paths
        nodes = [
            {
                "host": topology.hosts[ranks[0]],
                "ranks": list(ranks),
                "switches": None if paths is None else list(paths[ranks[0]]),
                "numa": [self.hierarchy.domains[rank] for rank in ranks],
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
            "switches_unknown": self.hierarchy.switches.reason if paths is None else None,
            "groups": groups,
        }
        return json.dumps(content, indent=1)


def gather_topology(
    comm: Communicator, environment: Mapping[str, str], rule: str
) -> TopologyReport:
    """Find the switches, node and NUMA domain of every rank, and divide the ranks into groups.

    The result is identical on all ranks. Collective.

    Args:
        comm: All ranks.
        environment: This rank's environment variables.
        rule: The grouping rule, such as "node"; see `HardwareHierarchy.group_ranks`.

    Raises:
        UsageError: On all ranks, if the rule cannot be applied.
    """
    hierarchy = HardwareHierarchy.gather_from_all_ranks(comm, environment)
    return TopologyReport(hierarchy, hierarchy.group_ranks(rule))


def single_process_hardware_layout() -> HardwareHierarchy:
    """Return the network switches, node and NUMA domain of a process run without MPI. Local."""
    topology = Topology.from_node_labels([0], [socket.gethostname()])
    address = SlurmTopologyAddress.from_env(topology.hosts[0], os.environ)
    switches = resolve_switch_paths([address], topology)
    return HardwareHierarchy(topology, switches, (current_numa_domain(),))


def run_topology_command(rule: str, show: Callable[[TopologyReport], int]) -> int:
    """Run `hpctrain topology`, which shows how ranks are placed on switches and nodes.

    One rank prints the result, and all return the exit code. Collective.

    Args:
        rule: The grouping rule, such as "node".
        show: Prints the result and returns the exit code; called on one rank.

    Raises:
        UsageError: The rule cannot be applied.
        BackendError: MPI could not be initialized.
    """
    launch = detect_launcher_from_env()
    if launch.family == "none":
        hierarchy = single_process_hardware_layout()
        return show(TopologyReport(hierarchy, hierarchy.group_ranks(rule)))
    context = init_mpi(launch)
    with context.guard.abort_on_error():
        report = gather_topology(context.comm, os.environ, rule)
        to_print = report if context.comm.rank == 0 else None
        return print_and_share_exit_code(context.comm, to_print, show)
