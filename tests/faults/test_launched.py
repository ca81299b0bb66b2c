"""Commands and failing programs under the launcher: one report, one exit code, nobody left."""

from __future__ import annotations

import json
import re

import pytest

from hpctrain.transport.mpi.load_library import MPI


def start_and(then: str) -> str:
    return (
        "import sys, threading, time\n"
        "from hpctrain.errors import DataError\n"
        "from hpctrain.transport import mpi\n"
        "comm = mpi.start()\n"
        f"{then}\n"
    )


FAILURES = {
    "exception": ("if comm.rank == 1: raise ValueError('boom')\ncomm.barrier()", 70, "boom"),
    "thread": (
        "def fail(): raise OSError('gone')\n"
        "if comm.rank == 1: threading.Thread(target=fail).start()\n"
        "comm.barrier() if comm.rank == 0 else time.sleep(60)",
        70,
        "in thread",
    ),
    "exception with buckets under way": (
        "import torch\n"
        "from hpctrain.transport.mpi_reducer import MpiReducer\n"
        "reducer = MpiReducer(comm, names=['a', 'b'])\n"
        "try:\n"
        "  reducer.start_bucket_reduce(0, torch.ones(5))\n"
        "  if comm.rank == 1: raise ValueError('boom')\n"
        "  reducer.start_bucket_reduce(1, torch.ones(5))\n"
        "  reducer.wait_for_all_buckets()\n"
        "finally:\n"
        "  reducer.close()",
        70,
        "boom",
    ),
    "one rank exits": (
        "with mpi.get_abort_guard().abort_on_error():\n"
        "  if comm.rank == 1: sys.exit(75)\n  comm.barrier()",
        75,
        "exits with code 75 while other ranks continue",
    ),
    "all ranks exit": ("with mpi.get_abort_guard().abort_on_error():\n  sys.exit(75)", 75, ""),
}


@pytest.mark.parametrize(("then", "code", "message"), FAILURES.values(), ids=FAILURES)
def test_a_failing_rank_takes_all_down_with_its_code(then, code, message, run_ranks, request):
    if request.node.callspec.id == "one rank exits":
        request.getfixturevalue("short_exit_timeout")
    done = run_ranks(2, "-c", start_and(then))
    assert done.returncode == code, done.stderr
    assert message in done.stderr
    assert ("[rank 1/2 " in done.stderr) == bool(message)


def test_doctor_prints_once(run_ranks, tmp_path):
    done = run_ranks(2, "-m", "hpctrain", "doctor", "--out", tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert len(re.findall("hpctrain .*: 2 ranks on 1 node", done.stdout)) == 1
    # "ok", or "warning" where others keep the processors busy.
    assert len(re.findall(r"\w+ +allreduce_node +2 ranks inside a node", done.stdout)) == 1
    assert re.search(r"^fault", done.stdout, re.MULTILINE) is None


def test_a_fault_that_doctor_finds_ends_all_ranks_with_exit_code_69(run_ranks):
    done = run_ranks(2, "-m", "hpctrain", "doctor", "--json", "--out", "/proc/sys")
    assert done.returncode == 69, done.stderr
    content = json.loads(done.stdout)
    faults = [item["check"] for item in content["findings"] if item["level"] == "fault"]
    assert faults == ["run_folder"]
    assert content["exit_code"] == 69
    assert "Traceback" not in done.stderr


def test_a_launcher_of_another_family_is_reported(run_ranks, tmp_path):
    """Each process believes that a launcher started three of them; MPI sees one."""
    foreign = (
        "import os, sys\n"
        "for name in [n for n in os.environ if n.startswith(('OMPI_', 'PMIX_', 'PRTE_'))]:\n"
        "    del os.environ[name]\n"
        "os.environ.update(PMI_RANK='0', PMI_SIZE='3', MPI_LOCALRANKID='0')\n"
        "os.environ.update(OMPI_ALLOW_RUN_AS_ROOT='1', OMPI_ALLOW_RUN_AS_ROOT_CONFIRM='1')\n"
        "from hpctrain.cli.main import run_command_line\n"
        f"sys.exit(run_command_line(['doctor', '--out', {str(tmp_path)!r}]))\n"
    )
    if not MPI.Get_library_version().startswith("Open MPI"):
        pytest.skip("MPICH's launcher is foreign only to Open MPI")
    done = run_ranks(1, "-c", foreign)
    assert done.returncode == 69, done.stderr
    assert re.search(r"fault +launcher +MPICH's mpiexec started 3 processes", done.stdout)
    assert "MPI not started" in done.stdout


def test_a_missing_rank_ends_the_doctor_run(run_ranks):
    code = (
        "import sys, time\n"
        "from hpctrain.cli.main import run_command_line\n"
        "from hpctrain.doctor import clock_skew, collect_system_info\n"
        "from hpctrain.doctor.system_info import ImportTestResult\n"
        "from hpctrain.transport import mpi\n"
        "from hpctrain.host.launcher_env import detect_launcher_from_env\n"
        "mpi.start()  # before the limit begins, however long it takes\n"
        "collect_system_info.try_imports_in_subprocess = lambda stages: ImportTestResult()\n"
        "if detect_launcher_from_env().rank == 1:\n"
        "    clock_skew.measure_clock_offsets = lambda comm: time.sleep(60)\n"
        "sys.exit(run_command_line(['doctor', '--limit', '4']))\n"
    )
    done = run_ranks(2, "-c", code)
    assert done.returncode == 69, done.stderr
    assert "not done after 4 s: rank 0 was at comparing clocks" in done.stderr


def test_topology_is_drawn_once(run_ranks):
    done = run_ranks(3, "-m", "hpctrain", "topology", "--groups", "size:2")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("3 ranks on 1 node, 2 groups") == 1
    assert "ranks 0-2  0-1 in group 0; 2 in group 1" in done.stdout
    refused = run_ranks(2, "-m", "hpctrain", "topology", "--groups", "switch")
    assert refused.returncode == 2
    assert "SLURM_TOPOLOGY_ADDR" in refused.stderr


def test_diversity_on_two_ranks_prints_one_table_and_writes_one_file(run_ranks, tmp_path):
    record = tmp_path / "found.json"
    arguments = ("-m", "hpctrain", "diversity", "--samples", "64", "--erank", "0")
    done = run_ranks(2, *arguments, "--json", record)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("gradient diversity of") == 1
    assert json.loads(record.read_text())["ranks"] == "2 ranks on 1 node"


def test_a_missing_checkpoint_ends_all_ranks(run_ranks, tmp_path):
    done = run_ranks(2, "-m", "hpctrain", "diversity", "--checkpoint", tmp_path)
    assert done.returncode == 2
    assert done.stderr.count("holds no checkpoint") == 1
