"""`hpctrain doctor` and `hpctrain topology` under the launcher, and what they do between ranks."""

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
    mine = collect(launch_from_environment(), {}, alone=False, first_on_node=False)
    report = examine(mine, comm, mpi.facts(), rank_tmp_path)
    shown: list[Report] = []
    code = tell(comm, report, lambda made: shown.append(made) or 69)
    assert code == 69
    assert (report is not None) == (comm.rank == 0) == bool(shown)
    assert report is None or [one.rank for one in report.facts] == list(range(comm.size))


@pytest.mark.ranks(2, 3)
def test_what_is_measured(comm: Communicator, rank_tmp_path: Path) -> None:
    stored = storage_checks.try_folder(rank_tmp_path, comm)
    assert (stored is None) == (comm.rank > 0)
    assert stored is None or (stored.blind, stored.problem) == ((), "")
    assert clock_skew.measure(comm) == []
    measured = network_bandwidth.measure(comm)
    assert [one.n_bytes for one in measured] == list(network_bandwidth.SIZES_BYTES)
    assert all(one.size == comm.size and one.mb_per_s > 0 for one in measured)


@pytest.mark.ranks(2)
def test_what_gpus_are_asked_to_do(comm: Communicator) -> None:
    """On processors, over Gloo."""
    assert gpu_speed.measure(comm) == []  # there are none here
    found = gpu_speed.measure_on(comm, "cpu", "gloo", "a processor", wide=64, n_bytes=1 << 16)
    assert [one.rank for one in found] == [0, 1]
    assert all(min(one.tflops, one.step_ms, one.sums["node"]) > 0 for one in found)
