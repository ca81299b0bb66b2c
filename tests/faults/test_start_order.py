"""MPI can start before torch is imported, as Cray MPICH may require."""

from __future__ import annotations

import sys

import pytest

PROBE = """
import sys
import hpctrain
from hpctrain.doctor import collect_system_info, run_doctor, system_info
from hpctrain.transport import mpi, start_order

def start(real=mpi.start):
    comm = real()
    print("MPI after torch" if "torch" in sys.modules else "MPI before torch")
    return comm

def doctor():
    collect_system_info.try_imports_in_subprocess = lambda _: system_info.ImportTestResult()
    collect_system_info._collect_gpu_info = lambda _: print("GPUs")  # the real one imports torch
    run_doctor.diagnose_all_ranks = lambda *_: "a report"
    run_doctor.run_cluster_diagnostics(None, lambda _: 0, with_launcher=True, limit_s=600)

mpi.start = start
"""


@pytest.mark.cold
@pytest.mark.parametrize(
    ("call", "setting", "expected"),
    [
        ("hpctrain.rank()", "", ["MPI before torch"]),
        ("start_order.start_mpi_if_first()", "1", ["MPI before torch"]),
        ("start_order.start_mpi_if_first()", "", []),
        ("doctor()", "1", ["MPI before torch", "GPUs"]),
        ("doctor()", "0", ["GPUs", "MPI before torch"]),
    ],
)
def test_mpi_starts_first_on_request(call, setting, expected, jobs):
    (jobs.folder / "probe.py").write_text(PROBE + call)
    job = jobs.run(1, sys.executable, "probe.py", HPCTRAIN_MPI_FIRST=setting)
    assert job.wait() == 0, job.text()
    lines = job.text().splitlines()
    assert [line for line in lines if line.startswith(("MPI ", "GPUs"))] == expected
