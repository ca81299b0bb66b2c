"""Run `hpctrain doctor`: collect local facts, initialize MPI, then run the collective tests.

Whatever may fail happens before the collectives, so that either all ranks enter them or none.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from hpctrain.doctor import clock_skew, gpu_speed, link_checks, network_bandwidth, storage_checks
from hpctrain.doctor.check_registry import run_system_info_checks
from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.collect_system_info import (
    add_gpu_info,
    add_mpi_library_info,
    collect_rank_system_info,
)
from hpctrain.doctor.doctor_timeout import AbortOnTimeoutTimer
from hpctrain.doctor.report import DiagnosticsReport
from hpctrain.doctor.software_checks import detect_mpi_family
from hpctrain.doctor.system_info import Facts
from hpctrain.errors import BackendError
from hpctrain.host.launcher_env import LauncherInfo, detect_launcher_from_env
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.abort import AbortAllRanksGuard
from hpctrain.transport.start_order import is_mpi_first
from hpctrain.transport.topology import Topology

Result = TypeVar("Result")


@dataclass(frozen=True)
class MpiContext:
    """The world communicator and the details of the MPI library, after MPI is initialized.

    It also holds the exception handler that aborts all ranks if one fails.
    """

    comm: Communicator
    facts: Mapping[str, str]
    guard: AbortAllRanksGuard


def init_mpi(launch: LauncherInfo) -> MpiContext:
    """Load and initialize MPI, after checking that the library matches the launcher. Collective.

    Raises:
        BackendError: The library cannot be loaded, or is of another family than the launcher. The
            message is suitable as a finding.
    """
    from hpctrain.transport import mpi

    library = mpi.MPI.Get_library_version()
    pmix = "pmix" in library.lower()
    if launch.family == "openmpi" and detect_mpi_family(library) == "mpich" and not pmix:
        # MPI_Init would kill the process before it could print anything.
        raise BackendError(
            f"{launch.title} started this process, but its MPI library is {library.split()[0]}, "
            "which that launcher cannot start. What to do: use an mpi4py that loads Open MPI "
            "(libmpi.so.40), or start with that library's mpiexec"
        )
    with warnings.catch_warnings():
        # Hide mpi4py's warning about a mismatched launcher; the finding is more informative.
        warnings.simplefilter("ignore", RuntimeWarning)
        comm = mpi.start()
    return MpiContext(comm, mpi.get_mpi_info(), mpi.get_abort_guard())


def diagnose_single_process(
    facts: Facts, out: Path, problem: BackendError | None = None
) -> DiagnosticsReport:
    """Check this process's software, hardware and storage without MPI, and return a report.

    Local.

    Args:
        facts: This process's facts.
        out: The parent directory of run directories.
        problem: The error that kept MPI from starting under a launcher, if any.
    """
    topology = Topology.from_node_labels([0], [facts.host])
    findings = run_system_info_checks([facts], topology)
    if problem is not None:
        text, _, fix = str(problem).partition("What to do: ")
        findings.insert(0, Finding("launcher", "fault", text.strip(), fix))
    if storage := storage_checks.measure_storage_writes(out, None):
        findings += storage_checks.check_output_filesystem(storage)
    return DiagnosticsReport(topology, (facts,), tuple(findings))


def diagnose_all_ranks(
    facts: Facts,
    comm: Communicator,
    mpi_info: Mapping[str, str],
    out: Path,
    on_stage: Callable[[str], None] = lambda stage: None,
) -> DiagnosticsReport | None:
    """Check the software, storage, clocks, network and GPUs of all ranks. Collective.

    Args:
        facts: This rank's facts, collected before MPI was initialized.
        comm: All ranks.
        mpi_info: The result of `mpi.get_mpi_info()`.
        out: The parent directory of run directories.
        on_stage: Called with the name of each stage as it begins.

    Returns:
        The report on rank 0, and None on the other ranks.
    """
    on_stage("gathering every rank's facts")
    local = add_mpi_library_info(facts, comm.rank, comm.size, mpi_info)
    ranks = [Facts.model_validate(fields) for fields in comm.allgather_json(local.model_dump())]
    on_stage("the run folder's file system")
    storage = storage_checks.measure_storage_writes(out, comm)
    on_stage("comparing clocks")
    offsets = clock_skew.measure_clock_offsets(comm)
    on_stage("testing the links between nodes")
    nodes, misnamed = link_checks.probe_nodes(comm)
    on_stage("timing all-reduces")
    samples = network_bandwidth.measure_allreduce_bandwidth(comm)
    speeds = []
    if all(rank.gpus and rank.gpus.torch_count for rank in ranks):
        on_stage("benchmarking the GPUs")
        speeds = gpu_speed.measure_gpu_speed(comm)
    if storage is None:  # Only rank 0 has the storage results and builds the report.
        return None
    on_stage("the report")
    tcp_interfaces = mpi_info.get("interfaces", "").split(",")
    uses_rdma = network_bandwidth.has_used_rdma(samples, ranks)
    findings = [
        *run_system_info_checks(ranks, comm.topology),
        *clock_skew.check_clock_skew(offsets),
        *storage_checks.check_output_filesystem(storage),
        *link_checks.judge_links(nodes, tcp_interfaces, misnamed, uses_rdma=uses_rdma),
        *network_bandwidth.check_allreduce_bandwidth(samples, ranks),
        *network_bandwidth.report_mpi_transport(samples, ranks),
        *gpu_speed.check_gpu_speed(speeds, ranks),
    ]
    return DiagnosticsReport(comm.topology, tuple(ranks), tuple(findings))


def run_cluster_diagnostics(
    out: Path,
    show: Callable[[DiagnosticsReport], int],
    *,
    with_launcher: bool | None,
    limit_s: float,
) -> int:
    """Run `hpctrain doctor`, which checks a cluster's software, nodes, network and storage.

    One rank prints the report. Collective.

    All ranks return the same exit code.

    Args:
        out: The parent directory of run directories.
        show: Prints the report and returns the exit code; called on one rank.
        with_launcher: True to initialize MPI; None does so if a known launcher is detected.
        limit_s: Timeout after which all ranks are aborted with exit code 69.

    Raises:
        BackendError: MPI could not be initialized. Rank 0 prints its report instead of raising.
    """
    launch = detect_launcher_from_env()
    if with_launcher is None:
        launched = launch.family != "none"
    else:
        launched = with_launcher
    # MPI can be initialized only once, so import torch and initialize MPI in the same order as
    # training would.
    defers_torch = launched and is_mpi_first()
    deadline = AbortOnTimeoutTimer(launch.rank, limit_s)
    first = launch.local_rank == 0 or (launch.local_rank is None and launch.rank == 0)
    facts = collect_rank_system_info(
        launch,
        os.environ,
        without_mpi=not launched,
        first_on_node=first,
        with_gpus=not defers_torch,
    )
    if not launched:
        deadline.stage = "the run folder's file system"
        code = show(diagnose_single_process(facts, out))
        deadline.cancel()
        return code
    try:
        with deadline.limit_mpi_init_time():
            context = init_mpi(launch)
    except BackendError as problem:
        deadline.cancel()
        if launch.rank > 0:
            raise
        return show(diagnose_single_process(facts, out, problem))
    deadline.abort = context.guard.abort_all_ranks
    if defers_torch:
        facts = add_gpu_info(facts, os.environ)

    def set_stage(stage: str) -> None:
        deadline.stage = stage

    with context.guard.abort_on_error():
        report = diagnose_all_ranks(facts, context.comm, context.facts, out, set_stage)
        code = print_and_share_exit_code(context.comm, report, show)
    deadline.cancel()
    return code


def print_and_share_exit_code(
    comm: Communicator, result: Result | None, show: Callable[[Result], int]
) -> int:
    """Print a result on rank 0, and broadcast the resulting exit code to all ranks. Collective.

    mpirun kills all ranks as soon as one exits with an error, so the others learn the code only
    after the output is complete.

    Args:
        comm: All ranks.
        result: The result on rank 0, and None elsewhere.
        show: Prints it and returns the exit code; called on rank 0.
    """
    return int(comm.broadcast_json(show(result) if result is not None else None))
