"""The checks of `hpctrain doctor`, on facts made up for the purpose."""

from __future__ import annotations

import io
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from hpctrain import __version__
from hpctrain.doctor import clock_skew, gpu_speed, job_allocation, network_bandwidth, storage_checks
from hpctrain.doctor.check_registry import run_system_info_checks
from hpctrain.doctor.check_result import Finding, max_severity
from hpctrain.doctor.filesystem_type import find_filesystem_type
from hpctrain.doctor.gpu_speed import GpuSpeed
from hpctrain.doctor.import_check import parse_import_test_output
from hpctrain.doctor.network_bandwidth import AllreduceTiming
from hpctrain.doctor.node_checks import check_resource_limits
from hpctrain.doctor.report import DiagnosticsReport
from hpctrain.doctor.software_checks import detect_mpi_family
from hpctrain.doctor.system_info import (
    ContainerInfo,
    Facts,
    GpuInfo,
    ImportTestResult,
    JobAllocation,
)
from hpctrain.transport.topology import Topology, format_int_ranges, format_ranks
from tests.support.doctor_facts import OPEN_MPI, VERSIONS, disk, facts, mpi


def pair(**of_rank_1: Any) -> list[Facts]:
    return [facts(0, 2), facts(1, 2, **of_rank_1)]


def diagnose(ranks: list[Facts], node_of: list[int] | None = None) -> list[Finding]:
    """Return all findings, except those that are ok and the constant note on GPUs."""
    labels = node_of or [rank.rank // 2 for rank in ranks]
    topology = Topology.from_node_labels(labels, [rank.host for rank in ranks])
    quiet = ("ok",)
    findings = [
        entry for entry in run_system_info_checks(ranks, topology) if entry.level not in quiet
    ]
    return [entry for entry in findings if (entry.check, entry.level) != ("gpus", "note")]


def only(findings: list[Finding], check: str) -> Finding:
    assert [entry.check for entry in findings] == [check], findings
    return findings[0]


def test_healthy_ranks_give_no_warnings() -> None:
    assert diagnose([facts(rank, 4) for rank in range(4)]) == []


def test_ranks_and_ranges_are_formatted() -> None:
    assert format_int_ranges([0, 1, 2, 5, 7, 8]) == "0-2, 5, 7-8"
    assert (format_ranks([3]), format_ranks([0, 1])) == ("rank 3", "ranks 0-1")
    assert max_severity([]) == "ok"
    assert max_severity([Finding("a", "warning", ""), Finding("b", "note", "")]) == "warning"


def test_facts_survive_serialization() -> None:
    original = facts(
        1, 2, allocation=JobAllocation(scheduler="PBS", job="5[0].x", seconds_left=1.5)
    )
    assert Facts.model_validate(json.loads(json.dumps(original.model_dump()))) == original


def test_a_rank_with_another_torch_version_is_a_fault() -> None:
    ranks = [facts(rank, 4) for rank in range(3)]
    ranks.append(facts(3, 4, versions={**VERSIONS, "torch": "2.5.1"}))
    result = only(diagnose(ranks), "versions")
    assert result.level == "fault"
    assert result.text == "torch: rank 3 on n1 has 2.5.1; ranks 0-2 have 2.6.0"


def test_differences_in_horovod_mpi_library_and_processor_are_reported() -> None:
    other = pair(versions={**VERSIONS, "horovod": None})
    assert only(diagnose(other), "versions").text.endswith("rank 1 on n0 has none")
    library = only(diagnose(pair(mpi=mpi(1, 2, library="Open MPI v4.1.4, x"))), "versions")
    assert library.values["what"] == "MPI library"
    assert only(diagnose(pair(processor="an older one")), "processors").level == "note"


def test_launcher_mismatch_missing_mpi_and_thread_level_are_reported() -> None:
    assert only(diagnose([facts(0, 1, launcher_size=4)]), "launcher").level == "warning"
    alone = facts(0, launcher_family="none", mpi=None, launcher_size=1)
    assert "mpirun" in only(diagnose([alone]), "launcher").fix
    broken = alone.model_copy(update={"probe": ImportTestResult(problems={"mpi": "no libmpi"})})
    assert [entry.check for entry in diagnose([broken])] == ["launcher", "mpi"]
    level = only(diagnose(pair(mpi=mpi(1, 2, thread_level="funneled"))), "thread_level")
    assert "rank 1" in level.text


@pytest.mark.parametrize(
    ("text", "family"),
    [
        (OPEN_MPI, "openmpi"),
        ("/opt/mpi/lib/libmpi.so.40", "openmpi"),
        ("MPICH Version: 4.1.2", "mpich"),
        ("Intel(R) MPI Library 2021.9", "mpich"),
        ("MPI VERSION    : CRAY MPICH version 8.1.25", "mpich"),
        ("another", None),
    ],
)
def test_the_mpi_family_is_detected_from_the_version_text(text: str, family: str | None) -> None:
    assert detect_mpi_family(text) == family


def test_a_node_without_numba_gets_a_warning() -> None:
    assert diagnose([facts(0, probe=ImportTestResult(numba={"version": "0.60.0"}))]) == []
    missing = ImportTestResult(numba={"problem": "numba is not installed here"})
    result = only(diagnose(pair(probe=missing)), "numba")
    assert (result.level, "pip install --upgrade numba" in result.fix) == ("warning", True)
    assert result.text.startswith("rank 1 on n0: numba is not installed here; without it 4-bit")
    assert (
        "signal 11"
        in only(
            diagnose(pair(probe=parse_import_test_output(("numba",), "", -11, ""))), "numba"
        ).text
    )


def test_horovod_build_and_import_problems_are_reported() -> None:
    features = {
        "version": "0.28.1", "mpi": True, "nccl": False, "gloo": False,
        "dtypes": ["float", "half"], "mpi_library": "/lib/libmpi.so.12",
    }  # fmt: skip
    result = only(diagnose([facts(0, probe=ImportTestResult(horovod=features))]), "horovod")
    assert result.level == "fault"
    assert "built for /lib/libmpi.so.12" in result.text
    features["mpi_library"] = "/other/libmpi.so.40"
    assert diagnose([facts(0, probe=ImportTestResult(horovod=features))]) == []
    missing = only(diagnose([facts(0, versions={**VERSIONS, "horovod": None})]), "horovod")
    assert (missing.level, "hpctrain horovod" in missing.fix) == ("note", True)
    crashed = parse_import_test_output(
        ("torch", "horovod"), '{"stage":"torch","found":{},"problem":null}\n', -11, ""
    )
    assert "signal 11" in only(diagnose([facts(0, probe=crashed)][:1]), "horovod").text


def test_probe_output_is_parsed() -> None:
    noise = 'hello\n{"stage": "torch", "found": null, "problem": "ImportError: libcuda"}\n[1]\n'
    result = parse_import_test_output(("torch", "horovod", "mpi"), noise, 1, "Traceback\nboom")
    assert result.problems["torch"] == "ImportError: libcuda"
    assert result.problems["horovod"].endswith("boom")
    assert result.problems["mpi"] == "not tried, as horovod failed"
    assert "90 s" in parse_import_test_output(("mpi",), "", None, "").problems["mpi"]


def test_oversubscribed_cores_are_reported() -> None:
    pinned = only(diagnose(pair(cores=[0])), "cores")
    assert pinned.text == "ranks 0-1 on n0: all 2 bound to core 0 with 2 threads in all"
    wide = [facts(rank, 2, cores=[0, 1], omp_threads=2) for rank in range(2)]
    assert "2 ranks x 2 thread(s) on the 2 cores of n0" in only(diagnose(wide), "cores").text
    apart = [facts(rank, 2, cores=[2 * rank, 2 * rank + 1], omp_threads=2) for rank in range(2)]
    assert diagnose(apart) == []
    many = [facts(rank, 20, cores=[0], omp_threads=2) for rank in range(20)]
    assert diagnose(many)[-1].text == "the same on 6 more nodes"


def gpu(*gpu_ids: str, visible: str | None = None) -> GpuInfo:
    return GpuInfo(
        devices=["nvidia0"], torch_count=len(gpu_ids), seen=list(gpu_ids), visible=visible
    )


def test_missing_or_misassigned_gpus_are_reported() -> None:
    assert diagnose([facts(rank, 2, gpus=gpu("GPU-0", "GPU-1")) for rank in range(2)]) == []
    bound = [gpu("MIG-a", visible="CUDA_VISIBLE_DEVICES=MIG-a"), gpu("MIG-b")]
    assert diagnose([facts(rank, 2, gpus=bound[rank]) for rank in range(2)]) == []
    shared = [
        facts(rank, 2, gpus=gpu("GPU-0", visible="CUDA_VISIBLE_DEVICES=0")) for rank in (0, 1)
    ]
    result = only(diagnose(shared), "gpus")
    assert result.level == "fault"
    assert "rank 1 would have no GPU of their own (n0: 2 ranks, 1 GPU(s)" in result.text
    assert "--gpus-per-node=N --gpu-bind=none" in result.fix
    assert diagnose(shared, [0, 1])[0].check == "nodes"  # on two nodes: each has its own GPU-0
    lacking = [facts(0, 2, gpus=gpu("GPU-0")), facts(1, 2)]
    assert "rank 1 see no GPU" in only(diagnose(lacking), "gpus").text
    boxed = facts(0, gpus=gpu(), container=ContainerInfo(kind="apptainer", image="/x.sif"))
    assert "--nv" in only(diagnose([boxed]), "gpus").fix


def test_a_rank_bound_far_from_its_gpu_gets_a_warning() -> None:
    near = [list(range(16)), list(range(16, 32))]
    both = GpuInfo(devices=["nvidia0"], torch_count=2, seen=["GPU-0", "GPU-1"], near=near)
    good = [facts(0, 2, gpus=both, cores=[0, 1]), facts(1, 2, gpus=both, cores=[16, 17])]
    assert diagnose(good) == []
    crossed = [facts(0, 2, gpus=both, cores=[0, 1]), facts(1, 2, gpus=both, cores=[2, 3])]
    result = only(diagnose(crossed), "gpus")
    assert result.level == "warning"
    assert "rank 1 on n0: cores 2-3, GPU at 16-31" in result.text
    assert "--gpus-per-node=N --gpu-bind=none" in result.fix


def test_intel_gpus_are_reported_as_unsupported() -> None:
    torch = {"version": "2.6.0+xpu", "cuda": None, "hip": None, "xpu": True, "nccl": False}
    result = only(diagnose(pair(probe=ImportTestResult(torch=torch))), "gpus")
    assert result.text.startswith("n0: Intel GPUs, and hpctrain trains on those of NVIDIA and AMD")
    assert 'set train.device = "cpu"' in result.fix
    assert (
        only(diagnose(pair(gpus=GpuInfo(devices=["dri/renderD128"]))), "gpus").text == result.text
    )


def test_slow_gpus_are_reported() -> None:
    speeds = [GpuSpeed(r, f"n{r // 2}", "H100", 700.0, 5.0, {"node": 300.0 + r}) for r in range(4)]
    ranks = [facts(rank, 4, settings={"NCCL_IB_HCA": "mlx5"}) for rank in range(4)]
    good, sums = gpu_speed.check_gpu_speed(speeds, ranks)
    assert (good.level, good.values["tflops"]["3"]) == ("ok", 700.0)
    assert "inside a node 300 GB/s (slowest: n0); NCCL_IB_HCA=mlx5" in sums.text
    speeds[3] = replace(speeds[3], tflops=400.0)
    slow = next(gpu_speed.check_gpu_speed(speeds, ranks))
    assert slow.level == "warning"
    assert "rank 3: on n1 matrix products at 400 TFLOP/s and steps in 5 ms" in slow.text
    assert "the GPUs have 700 TFLOP/s" in slow.text
    speeds[3] = replace(speeds[3], tflops=700.0, step_ms=9.0)
    assert next(gpu_speed.check_gpu_speed(speeds, ranks)).text.startswith("rank 3: on n1")
    assert list(gpu_speed.check_gpu_speed([], ranks)) == []


@pytest.mark.parametrize(("network", "level"), [("TCP", "note"), ("IB", "ok")])
def test_gpu_allreduce_over_tcp_is_noted(network, level) -> None:
    speeds = [GpuSpeed(r, f"n{r}", "H100", 700.0, 5.0, {"cross": 2.0}, network) for r in range(2)]
    _, sums = gpu_speed.check_gpu_speed(speeds, [facts(rank, 2) for rank in range(2)])
    assert sums.text.startswith(f"between nodes over {network} 2 GB/s")
    assert (sums.level, "plugin" in sums.fix) == (level, network == "TCP")


def test_uneven_split_and_unused_nodes_are_reported() -> None:
    uneven = only(diagnose([facts(rank, 3) for rank in range(3)]), "nodes")
    assert "between 1 and 2" in uneven.text
    twins = [facts(0, 2), facts(1, 2, boot_id="another")]
    assert only(diagnose(twins, [0, 1]), "nodes").text == "2 nodes have the host name n0"
    split = only(diagnose(pair(), [0, 1]), "nodes")
    assert "--sharens" in split.fix
    half = [
        facts(0, 2, allocation=JobAllocation(scheduler="PBS", job="1", nodes=4, seconds_left=1e4))
    ]
    assert (
        "the job has 4 nodes, the ranks run on 1"
        in only(diagnose([*half, facts(1, 2)]), "nodes").text
    )


def test_a_low_open_file_limit_gets_a_warning_only_in_a_large_job() -> None:
    def levels(size: int) -> list[str]:
        ranks = [facts(rank, open_files=1024) for rank in range(size)]
        return [finding.level for finding in check_resource_limits(ranks)]

    assert (levels(400), levels(1024)) == (["ok"], ["warning"])


def test_low_memlock_a_long_tmpdir_and_small_shared_memory_are_reported() -> None:
    rdma = pair(fabric=["infiniband/mlx5_0"], memlock_bytes=8 << 20)
    assert "rank 1: at most 8 MiB of locked memory" in only(diagnose(rdma), "limits").text
    assert "--rlimits CORE,CPU,MEMLOCK" in only(diagnose(rdma), "limits").fix
    assert only(diagnose(pair(open_files=256)), "limits").level == "warning"
    full = facts(0, temporary=disk(free_bytes=1000))
    assert "/tmp on n0: 1,000 B free" in only(diagnose([full]), "temporary").text
    assert "lustre" in only(diagnose([facts(0, temporary=disk(type="lustre"))]), "temporary").text
    assert "at most 75" in only(diagnose(pair(tmpdir_letters=76)), "temporary").text
    assert diagnose(pair(tmpdir_letters=75)) == []
    docker = facts(0, shared_memory=disk("/dev/shm", free_bytes=64 << 20))
    assert "--shm-size" in only(diagnose([docker]), "shared_memory").fix


def test_an_unreadable_system_property_is_reported() -> None:
    result = only(diagnose(pair(unknown={"cores": "OSError: gone"}, cores=None)), "unknown")
    assert result.text == "cores is unknown (rank 1): OSError: gone"


def test_container_mpi_namespace_and_user_package_problems_are_reported() -> None:
    box = ContainerInfo(kind="apptainer", image="/img/a.sif", labels={"org.hpctrain.mpi": "mpich"})
    assert "made for mpich" in only(diagnose([facts(0, container=box)]), "container").text
    outside = only(diagnose(pair(container=box)), "container")
    assert (outside.level, outside.text[:6]) == ("fault", "rank 0")
    other = box.model_copy(update={"image": "/img/b.sif", "labels": {}})
    two = [facts(0, 2, container=box), facts(1, 2, container=other)]
    assert "different images" in only(diagnose(two), "container").text
    apart = pair(user_namespace="user:[2]")
    assert "--sharens" in only(diagnose(apart), "namespaces").fix
    configured = [
        entry.model_copy(update={"settings": {"UCX_TLS": "^cma,posix"}}) for entry in apart
    ]
    assert only(diagnose(configured), "namespaces").level == "note"
    leak = facts(0, container=other, user_site="/home/a/.local/lib")
    assert "PYTHONNOUSERSITE" in only(diagnose([leak]), "user_packages").fix


def test_a_switch_address_inherited_from_another_node_is_reported() -> None:
    def ranks(address: str) -> list[Facts]:
        return [
            facts(
                rank, 2, host=f"n{rank}",
                topology={
                    "SLURM_TOPOLOGY_ADDR": address.format(rank),
                    "SLURM_TOPOLOGY_ADDR_PATTERN": "switch.node",
                },
            )
            for rank in range(2)
        ]  # fmt: skip

    assert diagnose(ranks("s1.n{}"), [0, 1]) == []
    inherited = only(diagnose(ranks("s1.n0"), [0, 1]), "switches")
    assert "rank 1 on n1" in inherited.text


SLURM = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "2"}


def fake_scheduler(monkeypatch: Any, stdout: str | None) -> None:
    """Make the scheduler's command print `stdout`, or fail if that is None."""

    def call(*argv: str, **_: Any) -> tuple[int, str, str]:
        return int(stdout is None), stdout or "", ""

    monkeypatch.setattr("hpctrain.runs.schedulers.commands.run_command", call)


@pytest.mark.parametrize(
    ("answer", "left"),
    [("35:10\n", 2110), ("1-02:00:00\n", 93600), ("9:05\n", 545), ("UNLIMITED\n", None),
     ("", None), (None, None), ("odd\n", None)],
)  # fmt: skip
def test_the_time_left_is_read_from_squeue(
    answer: str | None, left: float | None, monkeypatch: Any
) -> None:
    fake_scheduler(monkeypatch, answer)
    result = job_allocation.detect_job_allocation(SLURM)
    assert result is not None
    assert (result.seconds_left, result.nodes) == (left, 2)


def test_the_time_left_is_read_from_the_environment_or_qstat(
    tmp_path: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(job_allocation.time, "time", lambda: 1000.0)
    result = job_allocation.detect_job_allocation({**SLURM, "SLURM_JOB_END_TIME": "1300"})
    assert result is not None
    assert result.seconds_left == 300
    assert only(
        diagnose([facts(0, allocation=result.model_copy(update={"nodes": 1}))]), "time_left"
    )
    (tmp_path / "nodes").write_text("a\na\nb\n")
    job = {
        "Resource_List": {"walltime": "01:00:00"},
        "resources_used": {"walltime": "00:10:00"},
    }
    environment = {"PBS_JOBID": "5[0].pbs", "PBS_NODEFILE": str(tmp_path / "nodes")}
    fake_scheduler(monkeypatch, json.dumps({"Jobs": {"5": job}}))
    result = job_allocation.detect_job_allocation(environment)
    assert result is not None
    assert (result.seconds_left, result.nodes) == (3000, 2)
    for odd in ("{}", "no json", '{"Jobs": {}}', None):
        fake_scheduler(monkeypatch, odd)
        result = job_allocation.detect_job_allocation(environment)
        assert result is not None
        assert result.seconds_left is None
    assert job_allocation.detect_job_allocation({}) is None


def test_the_file_system_type_comes_from_the_longest_matching_mount() -> None:
    mounts = "/dev/a / ext4 rw 0 0\nsrv /my\\040disk nfs4 rw 0 0\nt /my\\040disk/tmp tmpfs rw 0 0\n"
    assert find_filesystem_type(Path("/home/x"), mounts) == "ext4"
    assert find_filesystem_type(Path("/my disk/x"), mounts) == "nfs4"
    assert find_filesystem_type(Path("/my disk/tmp"), mounts) == "tmpfs"
    assert find_filesystem_type(Path("/my diskette"), mounts) == "ext4"
    assert find_filesystem_type(Path("/x"), "") is None


@pytest.mark.parametrize(
    ("changes", "level", "expected"),
    [
        ({}, "ok", "seen by all 2 nodes; write + fsync + rename: 4 KiB 1 ms, 4 MiB 20 ms"),
        ({"blind": ("n1",)}, "fault", "not seen on n1"),
        ({"problem": "cannot be written: Read-only file system"}, "fault", "Read-only"),
        ({"type": "tmpfs"}, "warning", "tmpfs"),
        ({"type": "overlay"}, "warning", "overlay"),
        ({"free_bytes": 1000}, "warning", "1,000 B free"),
        ({"big_s": 2.0}, "warning", "4 MiB 2 s"),
    ],
)
def test_run_folder_problems_are_reported_with_a_fix(
    changes: dict[str, Any], level: str, expected: str
) -> None:
    defaults: dict[str, Any] = {
        "folder": "/scratch", "problem": "", "type": "lustre", "free_bytes": 1 << 40,
        "small_s": 0.001, "big_s": 0.02, "blind": (), "n_nodes": 2,
    }  # fmt: skip
    result = only(
        list(
            storage_checks.check_output_filesystem(
                storage_checks.StorageTestResult(**{**defaults, **changes})
            )
        ),
        "run_folder",
    )
    assert result.level == level
    assert expected in result.text
    assert bool(result.fix) == (level != "ok")


def test_clock_skew_between_nodes_is_reported() -> None:
    near = only(
        list(clock_skew.check_clock_skew([clock_skew.ClockOffset("n1", 1e-4, 1e-4)])), "clocks"
    )
    assert near.text == "the nodes agree within 200 us"
    far = only(
        list(clock_skew.check_clock_skew([clock_skew.ClockOffset("n1", -3.0, 1e-4)])), "clocks"
    )
    assert (far.level, far.text) == ("warning", "n1 is 3 s behind rank 0's node")


def timed(scope: str, big_s: float, call_s: float = 1e-5, **changes: Any) -> list[AllreduceTiming]:
    defaults = {
        "scope": scope,
        "host": "n0",
        "size": 4,
        "algorithm": "ring",
        "interface_shares": {},
    }
    seconds = dict(zip(network_bandwidth.SIZES_BYTES, (call_s, big_s / 4, big_s), strict=True))
    return [
        AllreduceTiming(n_bytes=n, seconds=s, **{**defaults, **changes}) for n, s in seconds.items()
    ]


def test_allreduce_bandwidth_and_an_unused_fabric_are_reported() -> None:
    ranks = [facts(0, 4)]
    good = only(
        list(network_bandwidth.check_allreduce_bandwidth(timed("node", 0.001), ranks)),
        "allreduce_node",
    )
    assert good.text == "4 ranks inside a node: 1 MiB 6.29 GB/s, 4 MiB 6.29 GB/s, 8 B in 10 us"
    assert good.values["bus_mb_per_s"]["4194304"] == 6291.5
    slow = timed("node", 0.002, host="n9")
    both = only(
        list(network_bandwidth.check_allreduce_bandwidth([*timed("node", 0.001), *slow], ranks)),
        "allreduce_node",
    )
    assert "(slowest of 2: n9)" in both.text
    crowded = only(
        list(network_bandwidth.check_allreduce_bandwidth(timed("node", 0.1, call_s=0.02), ranks)),
        "allreduce_node",
    )
    assert crowded.level == "warning"
    link = only(
        list(network_bandwidth.check_allreduce_bandwidth(timed("cross", 0.06), ranks)),
        "allreduce_cross",
    )
    assert (link.level, "105 MB/s" in link.text) == ("ok", True)
    unused = [facts(0, 4, fabric=["cxi/cxi0"])]
    assert (
        "cxi0"
        in only(
            list(network_bandwidth.check_allreduce_bandwidth(timed("cross", 0.06), unused)),
            "allreduce_cross",
        ).fix
    )


def test_the_mpi_transport_and_its_settings_are_reported() -> None:
    ranks = [facts(0, 4, settings={"OMPI_MCA_pml": "ob1"})]
    measured = [*timed("node", 0.001), *timed("cross", 0.06, interface_shares={"eth0": 1.02})]
    findings = list(network_bandwidth.report_mpi_transport(measured, ranks))
    assert findings[0].text == (
        "inside a node through shared memory; between nodes over eth0 (kernel TCP); "
        "set: OMPI_MCA_pml=ob1; in memory: ucx"
    )
    assert findings[1].text == "all-reduce: ring"


def test_the_report_renders_as_text_and_as_json() -> None:
    ranks = (facts(0),)
    long = Finding("a_check", "fault", "words " * 30, "do this", {"n": 1})
    report = DiagnosticsReport(Topology((0,), ("n0",)), ranks, (Finding("b", "ok", "fine"), long))
    stream = io.StringIO()
    report.print_table(Console(file=stream, width=80, color_system=None))
    lines = stream.getvalue().splitlines()
    assert lines[0] == f"hpctrain {__version__}: 1 rank on 1 node"
    assert lines[2] == "ok       b        fine"
    assert lines[3].startswith("fault    a_check  words words")
    assert lines[-3] == "                  -> do this"
    assert lines[-1] == "1 fault"
    assert max(map(len, lines)) <= 80
    content = json.loads(report.to_json())
    assert (content["level"], content["exit_code"], report.exit_code) == ("fault", 69, 69)
    assert content["findings"][1]["values"] == {"n": 1}
    assert content["facts"][0]["host"] == "n0"
