"""`hpctrain doctor` and `hpctrain topology` under MPI, and their measurements between ranks."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.doctor import clock_skew, gpu_speed, network_bandwidth, storage_checks
from hpctrain.doctor.collect_facts import collect
from hpctrain.doctor.report import Report
from hpctrain.doctor.run_doctor import examine, tell
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.launcher_env import launch_from_environment


@pytest.mark.ranks(1, 2, 3, 4, limit_s=60)
def test_one_report_and_one_exit_code(comm: Communicator, rank_tmp_path: Path) -> None:
    local = collect(launch_from_environment(), {}, alone=False, first_on_node=False)
    report = examine(local, comm, mpi.facts(), rank_tmp_path)
    shown: list[Report] = []
    code = tell(comm, report, lambda report: shown.append(report) or 69)
    assert code == 69
    assert (report is not None) == (comm.rank == 0) == bool(shown)
    assert report is None or [entry.rank for entry in report.facts] == list(range(comm.size))


@pytest.mark.ranks(2, 3)
def test_bandwidth_is_measured_between_ranks(comm: Communicator, rank_tmp_path: Path) -> None:
    stored = storage_checks.try_folder(rank_tmp_path, comm)
    assert (stored is None) == (comm.rank > 0)
    assert stored is None or (stored.blind, stored.problem) == ((), "")
    assert clock_skew.measure(comm) == []
    measured = network_bandwidth.measure(comm)
    assert [entry.n_bytes for entry in measured] == list(network_bandwidth.SIZES_BYTES)
    assert all(entry.size == comm.size and entry.mb_per_s > 0 for entry in measured)


@pytest.mark.ranks(2)
def test_gpu_benchmark_runs_on_cpus_over_gloo(comm: Communicator) -> None:
    assert gpu_speed.measure(comm) == []  # there are none here
    speeds = gpu_speed.measure_on(comm, "cpu", "gloo", "a processor", wide=64, n_bytes=1 << 16)
    assert [entry.rank for entry in speeds] == [0, 1]
    assert all(min(entry.tflops, entry.step_ms, entry.sums["node"]) > 0 for entry in speeds)
