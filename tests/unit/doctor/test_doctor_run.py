"""`hpctrain doctor` as a whole: alone, among threads, and its exit code."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.doctor import clock_skew, collect_system_info, network_bandwidth, storage_checks
from hpctrain.doctor.report import DiagnosticsReport
from hpctrain.doctor.run_doctor import (
    diagnose_all_ranks,
    diagnose_single_process,
    print_and_share_exit_code,
)
from hpctrain.doctor.topology_command import gather_topology
from hpctrain.errors import BackendError
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from tests.conftest import outside_any_launch
from tests.support.doctor_facts import facts

MPI_INFO = {
    "mpi_library": "Open MPI v5.0.11, x",
    "mpi_standard": "3.1",
    "mpi_thread_level": "multiple",
    "mpi4py": "4.1.2",
    "allreduce": "ring",
}


@pytest.mark.slow
def test_single_process_doctor_survives_a_crash_of_mpi(tmp_path: Path) -> None:
    """A child process loads MPI without initializing it. Here the library aborts that child."""
    hidden = tmp_path / "modules" / "mpi4py"
    hidden.mkdir(parents=True)
    (hidden / "__init__.py").write_text("import os\nos.abort()\n")
    folder = tmp_path / "work"
    folder.mkdir()
    done = subprocess.run(
        [sys.executable, "-m", "hpctrain", "doctor", "--json", "--out", str(folder / "runs")],
        env={**outside_any_launch(), "PYTHONPATH": str(hidden.parent)},
        capture_output=True, text=True, check=False, timeout=120,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    content = json.loads(done.stdout)
    result = {finding["check"]: finding for finding in content["findings"]}
    assert {"launcher", "torch", "versions", "cores", "run_folder"} <= set(result)
    assert (result["mpi"]["level"], "signal 6" in result["mpi"]["text"]) == ("warning", True)
    assert content["facts"][0]["mpi"] is None
    assert list(folder.iterdir()) == []


def test_invalid_options_exit_with_code_2() -> None:
    assert run_command_line(["doctor", "--limit", "soon"]) == 2
    assert run_command_line(["topology", "--groups", "rack"]) == 2


@pytest.mark.slow
@pytest.mark.cold
def test_topology_without_a_launcher_loads_no_mpi() -> None:
    code = (
        "import sys\n"
        "from hpctrain.cli.main import run_command_line\n"
        "assert run_command_line(['topology']) == 0\n"
        "assert not {'mpi4py', 'torch', 'horovod'} & set(sys.modules)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], env=outside_any_launch(), capture_output=True,
        text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert "1 rank on 1 node, 1 group" in done.stdout


def test_a_failed_probe_is_recorded_as_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise OSError("no such device")

    monkeypatch.setattr(collect_system_info, "_list_interconnect_devices", fail)
    launch = detect_launcher_from_env({})
    result = collect_system_info.collect_rank_system_info(
        launch, {"OMP_NUM_THREADS": "4,2"}, without_mpi=False, first_on_node=False
    )
    assert result.unknown == {"fabric": "OSError: no such device"}
    assert result.omp_threads == 4
    assert result.cores == sorted(os.sched_getaffinity(0))


@pytest.mark.slow
def test_the_findings_of_all_ranks_form_one_report(tmp_path: Path) -> None:
    """There are two nodes with two thread ranks each."""

    def body(comm: Communicator) -> tuple[DiagnosticsReport | None, int]:
        local = facts(comm.rank, comm.size, mpi=None)
        report = diagnose_all_ranks(local, comm, MPI_INFO, tmp_path)
        shown: list[DiagnosticsReport] = []
        code = print_and_share_exit_code(
            comm, report, lambda report: shown.append(report) or report.exit_code
        )
        assert len(shown) == (comm.rank == 0)
        return report, code

    results = run_threads(4, body, node_of=[0, 0, 1, 1])
    report = results[0][0]
    assert report is not None
    assert [other for other, _ in results[1:]] == [None] * 3
    assert [code for _, code in results] == [0] * 4
    checks = {finding.check for finding in report.findings}
    assert {"clocks", "run_folder", "allreduce_node", "allreduce_cross"} <= checks
    assert {"allreduce_world", "transport", "groups"} <= checks
    assert [entry.rank for entry in report.facts] == [0, 1, 2, 3]
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_other_nodes_cannot_see_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage_checks, "_wait_until_file_visible", lambda path: False)

    def body(comm: Communicator) -> storage_checks.StorageTestResult | None:
        return storage_checks.measure_storage_writes(tmp_path, comm)

    result = run_threads(3, body, node_of=[0, 0, 1])[0]
    assert result is not None
    assert result.blind == ("node0", "node1")


def test_a_folder_that_cannot_be_written_is_a_fault(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    report = diagnose_single_process(facts(0), Path("/proc/sys/nothing"))
    assert report.exit_code == 69
    assert report.findings[-1].text.startswith("/proc/sys: cannot be written")
    assert storage_checks.measure_storage_writes(tmp_path / "a" / "b", None).folder == str(tmp_path)


def test_a_refused_launch_is_the_first_finding(tmp_path: Path) -> None:
    problem = BackendError("4 processes, 1 rank. What to do: use another launcher")
    report = diagnose_single_process(facts(0, mpi=None), tmp_path, problem)
    first = report.findings[0]
    assert (first.check, first.level, first.fix) == ("launcher", "fault", "use another launcher")
    assert report.exit_code == 69


def test_clocks_and_bandwidth_are_measured_on_thread_ranks() -> None:
    offsets = run_threads(3, clock_skew.measure_clock_offsets, node_of=[0, 1, 2])
    assert [clock.host for clock in offsets[0]] == ["node1", "node2"]
    assert all(abs(clock.ahead_s) <= clock.uncertainty_s + 1e-3 for clock in offsets[0])
    assert offsets[1:] == [[], []]
    alone = run_threads(1, network_bandwidth.measure_allreduce_bandwidth)
    assert alone == [[]]
    pairs = run_threads(2, network_bandwidth.measure_allreduce_bandwidth, node_of=[0, 1])
    assert {entry.scope for entry in pairs[0]} == {"cross"}
    assert pairs[0] == pairs[1]


def test_topology_is_gathered_on_thread_ranks() -> None:
    def body(comm: Communicator) -> str:
        host = comm.topology.hosts[comm.rank]
        environment = {
            "SLURMD_NODENAME": host,
            "SLURM_TOPOLOGY_ADDR": f"s{comm.rank // 2}.{host}",
            "SLURM_TOPOLOGY_ADDR_PATTERN": "switch.node",
        }
        return gather_topology(comm, environment, "switch").to_json()

    result = run_threads(4, body, node_of=[0, 1, 2, 3])
    assert len(set(result)) == 1
    assert json.loads(result[0])["groups"] == [[0, 1], [2, 3]]
