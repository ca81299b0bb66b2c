"""`hpctrain doctor` and `hpctrain topology` under MPI, and their measurements between ranks."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.doctor import clock_skew, gpu_speed, network_bandwidth, storage_checks
from hpctrain.doctor.collect_system_info import collect_rank_system_info
from hpctrain.doctor.report import DiagnosticsReport
from hpctrain.doctor.run_doctor import diagnose_all_ranks, print_and_share_exit_code
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator


@pytest.mark.ranks(1, 2, 3, 4, limit_s=60)
def test_rank_0_alone_prints_the_report_and_all_ranks_share_its_exit_code(
    comm: Communicator, rank_tmp_path: Path
) -> None:
    local = collect_rank_system_info(
        detect_launcher_from_env(), {}, without_mpi=False, first_on_node=False
    )
    report = diagnose_all_ranks(local, comm, mpi.get_mpi_info(), rank_tmp_path)
    shown: list[DiagnosticsReport] = []
    code = print_and_share_exit_code(comm, report, lambda report: shown.append(report) or 69)
    assert code == 69
    assert (report is not None) == (comm.rank == 0) == bool(shown)
    assert report is None or [entry.rank for entry in report.facts] == list(range(comm.size))


@pytest.mark.ranks(2, 3)
def test_bandwidth_is_measured_between_ranks(comm: Communicator, rank_tmp_path: Path) -> None:
    stored = storage_checks.measure_storage_writes(rank_tmp_path, comm)
    assert (stored is None) == (comm.rank > 0)
    assert stored is None or (stored.blind, stored.problem) == ((), "")
    assert clock_skew.measure_clock_offsets(comm) == []
    measured = network_bandwidth.measure_allreduce_bandwidth(comm)
    assert [entry.n_bytes for entry in measured] == list(network_bandwidth.SIZES_BYTES)
    assert all(entry.size == comm.size and entry.bus_bandwidth_mb_s > 0 for entry in measured)


@pytest.mark.ranks(2)
def test_gpu_benchmark_runs_on_cpus_over_gloo(comm: Communicator) -> None:
    assert gpu_speed.measure_gpu_speed(comm) == []  # there are none here
    speeds = gpu_speed.benchmark_device(
        comm, "cpu", "gloo", "a processor", width=64, n_bytes=1 << 16
    )
    assert [entry.rank for entry in speeds] == [0, 1]
    assert all(min(entry.tflops, entry.step_ms, entry.bus_gb_per_s["node"]) > 0 for entry in speeds)
