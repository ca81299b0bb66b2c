"""Run, on rank 0, the diagnostic checks that need only the ranks' system information."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from hpctrain.doctor import container_checks, node_checks, software_checks, topology_checks
from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.job_allocation import check_remaining_walltime
from hpctrain.doctor.system_info import Facts
from hpctrain.transport.topology import Topology, format_ranks


def run_system_info_checks(ranks: Sequence[Facts], topology: Topology) -> list[Finding]:
    """Check the software, CPUs, GPUs and containers of all ranks for problems.

    The checks use the system information that was already collected, and their results are returned
    in the order in which they are printed.

    Args:
        ranks: The facts of all ranks, in rank order.
        topology: The node placement of the same ranks.
    """
    return [
        *software_checks.check_launcher_world_size(ranks),
        *software_checks.check_mpi_library(ranks),
        *software_checks.check_mpi_thread_level(ranks),
        *software_checks.check_torch_importable(ranks),
        *software_checks.check_required_packages(ranks),
        *software_checks.check_horovod_build(ranks),
        *software_checks.check_numba_importable(ranks),
        *software_checks.check_versions_match(ranks),
        *node_checks.check_rank_placement(ranks, topology),
        *topology_checks.report_groups_and_switches(ranks, topology),
        *node_checks.check_cpu_oversubscription(ranks, topology),
        *node_checks.check_one_gpu_per_rank(ranks, topology),
        *node_checks.check_resource_limits(ranks),
        *node_checks.check_tmpdir_usable(ranks),
        *node_checks.check_dev_shm_free_space(ranks),
        *container_checks.check_container_image(ranks),
        *container_checks.check_user_namespaces(ranks, topology),
        *container_checks.check_user_site_packages(ranks),
        *check_remaining_walltime(ranks),
        *report_missing_system_info(ranks),
    ]


def report_missing_system_info(ranks: Sequence[Facts]) -> Iterable[Finding]:
    """Yield a note for each piece of system information that could not be collected.

    The note gives the error, and the ranks on which it occurred.
    """
    failures: dict[tuple[str, str], list[int]] = {}
    for rank in ranks:
        for fact, error in rank.unknown.items():
            failures.setdefault((fact, error), []).append(rank.rank)
    for (fact, error), affected in failures.items():
        text = f"{fact} is unknown ({format_ranks(affected)}): {error}"
        yield Finding("unknown", "note", text, values={"fact": fact, "ranks": affected})
