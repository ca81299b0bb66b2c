"""Collect one rank's system information for `hpctrain doctor`, without any communication.

An item that cannot be determined is recorded as unknown and does not stop the command. Collect it
before MPI is initialized, because this runs child processes (git, squeue, the import test).
"""

from __future__ import annotations

import json
import os
import resource
import socket
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import hpctrain
from hpctrain.doctor import job_allocation
from hpctrain.doctor.filesystem_type import get_filesystem_info
from hpctrain.doctor.import_check import try_imports_in_subprocess
from hpctrain.doctor.system_info import ContainerInfo, Facts, GpuInfo, MpiInfo
from hpctrain.host.launcher_env import LauncherInfo
from hpctrain.host.open_files import raise_open_file_limit
from hpctrain.host.worker_sockets import tmpdir_path_length
from hpctrain.runs import environment_info as recorded
from hpctrain.transport import gpu_assignment
from hpctrain.transport.library_settings import read_nccl_settings, read_ucx_settings
from hpctrain.transport.openmpi_tuning import find_loaded_library, read_loaded_mca_param

_TOPOLOGY_ENVS = ("SLURMD_NODENAME", "SLURM_TOPOLOGY_ADDR", "SLURM_TOPOLOGY_ADDR_PATTERN")
_TRANSPORT_ENVS = (
    "OMPI_MCA_pml",
    "OMPI_MCA_btl",
    "OMPI_MCA_mtl",
    "OMPI_MCA_btl_tcp_if_include",
    "OMPI_MCA_btl_vader_single_copy_mechanism",
    "OMPI_MCA_btl_sm_single_copy_mechanism",
    "OMPI_MCA_smsc",
    "UCX_TLS",
    "UCX_NET_DEVICES",
    "FI_PROVIDER",
    "MPICH_OFI_NIC_POLICY",
    "NCCL_SOCKET_IFNAME",
    "NCCL_IB_HCA",
    "NCCL_IB_DISABLE",
    "NCCL_NET",
    "NCCL_NET_GDR_LEVEL",
    "NCCL_P2P_DISABLE",
    "NCCL_ALGO",
    "NCCL_PROTO",
    "SLURM_MPI_TYPE",
)
_LIBRARIES = {"libucp": "ucx", "libfabric": "libfabric", "libpsm2": "psm2"}
# Outside a user namespace, /proc/self/uid_map maps all user IDs to themselves.
_IDENTITY_UID_MAP = ["0", "0", "4294967295"]
_IMAGE_LABELS = Path("/.singularity.d/labels.json")


def collect_rank_system_info(
    launch: LauncherInfo,
    environment: Mapping[str, str],
    *,
    without_mpi: bool,
    first_on_node: bool,
    with_gpus: bool = True,
) -> Facts:
    """Collect this rank's software versions, hardware and resource limits for diagnostics.

    MPI is not initialized.

    Args:
        launch: Rank and world size according to the launcher.
        environment: This process's environment variables; only harmless ones are kept.
        without_mpi: True if MPI will not be initialized; the import probe then loads its library.
        first_on_node: True if this rank probes torch and Horovod on behalf of its node.
        with_gpus: False to leave the GPUs, for which torch is imported, to `add_gpu_info`.
    """
    collectors: dict[str, Callable[[], Any]] = {
        "versions": lambda: _collect_package_versions(first_on_node),
        "processor": recorded.get_cpu_model,
        "boot_id": lambda: Path("/proc/sys/kernel/random/boot_id").read_text().strip(),
        "user_namespace": lambda: os.readlink("/proc/self/ns/user"),
        "in_user_namespace": lambda: (
            Path("/proc/self/uid_map").read_text().split() != _IDENTITY_UID_MAP
        ),
        "cores": lambda: sorted(os.sched_getaffinity(0)),
        "cores_of_node": os.cpu_count,
        "omp_threads": lambda: _parse_omp_num_threads(environment.get("OMP_NUM_THREADS", "")),
        "fabric": _list_interconnect_devices,
        "memlock_bytes": lambda: resource.getrlimit(resource.RLIMIT_MEMLOCK)[0],
        "open_files": raise_open_file_limit,
        "temporary": lambda: get_filesystem_info(Path(tempfile.gettempdir())),
        "tmpdir_letters": tmpdir_path_length,
        "shared_memory": lambda: get_filesystem_info(Path("/dev/shm")),
        "container": lambda: _detect_container(environment),
        "user_site": _find_user_site_packages,
    }
    if launch.rank == 0:
        collectors["allocation"] = lambda: job_allocation.detect_job_allocation(environment)
    if first_on_node:
        stages = ("horovod", "mpi") if without_mpi else ("horovod",)
        collectors["probe"] = lambda: try_imports_in_subprocess(
            ("torch", "trainer", *stages, "numba")
        )
    values: dict[str, Any] = {"versions": {}}
    unknown: dict[str, str] = {}
    for name, collector in collectors.items():
        try:
            values[name] = collector()
        except Exception as error:  # the report continues without this fact
            unknown[name] = f"{type(error).__name__}: {error}"
    facts = Facts(
        rank=launch.rank,
        host=socket.gethostname(),
        launcher=launch.title,
        launcher_family=launch.family,
        launcher_size=launch.size,
        topology={name: environment[name] for name in _TOPOLOGY_ENVS if name in environment},
        settings=_read_transport_settings(environment),
        unknown=unknown,
        **values,
    )
    return add_gpu_info(facts, environment) if with_gpus else facts


def add_gpu_info(facts: Facts, environment: Mapping[str, str]) -> Facts:
    """Return a copy of a rank's system information, with its GPUs."""
    try:
        return facts.model_copy(update={"gpus": _collect_gpu_info(environment)})
    except Exception as error:  # the report continues without this fact
        unknown = {**facts.unknown, "gpus": f"{type(error).__name__}: {error}"}
        return facts.model_copy(update={"unknown": unknown})


def add_mpi_library_info(facts: Facts, rank: int, size: int, mpi_info: Mapping[str, str]) -> Facts:
    """Return a copy of a rank's system information, with details of the running MPI.

    Args:
        facts: The facts collected before MPI was initialized.
        rank: This rank according to MPI.
        size: The world size according to MPI.
        mpi_info: The result of `mpi.get_mpi_info()`.
    """
    loaded = find_loaded_library()
    mpi = MpiInfo(
        rank=rank,
        size=size,
        library=mpi_info["mpi_library"],
        standard=mpi_info["mpi_standard"],
        thread_level=mpi_info["mpi_thread_level"],
        mpi4py=mpi_info["mpi4py"],
        allreduce=mpi_info["allreduce"],
        loaded=None if loaded is None else str(loaded),
        transports=_loaded_transport_libraries(),
    )
    return facts.model_copy(update={"mpi": mpi, "rank": rank})


def _collect_package_versions(first_on_node: bool) -> dict[str, str | None]:
    versions = recorded.get_package_versions()
    # Once per node: git reads many files, and the ranks of a node read the same ones.
    state = recorded.get_git_state(Path(hpctrain.__file__).parent) if first_on_node else None
    if state:
        changed = " with changes" if state["dirty"] else ""
        versions["git"] = f"{state['commit'][:12]}{changed}"
    return versions


def _read_transport_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of `_TRANSPORT_ENVS`, from variables and from the libraries' files."""
    settings = {**environment, **read_nccl_settings(environment), **read_ucx_settings(environment)}
    for name in _TRANSPORT_ENVS:
        parameter = name.removeprefix("OMPI_MCA_")
        if parameter != name and (value := read_loaded_mca_param(parameter, environment)):
            settings[name] = value
    return {name: settings[name] for name in _TRANSPORT_ENVS if name in settings}


def _collect_gpu_info(environment: Mapping[str, str]) -> GpuInfo:
    devices = gpu_assignment.list_gpu_device_files()
    names = [name for name in gpu_assignment.VISIBLE_DEVICES_ENVS if name in environment]
    visible = f"{names[0]}={environment[names[0]]}" if names else None
    if not devices:
        return GpuInfo(devices=[], visible=visible)
    ids = gpu_assignment.visible_gpu_ids()
    near = [gpu_assignment.cores_near_gpu(index) for index in range(len(ids))]
    return GpuInfo(devices=devices, visible=visible, torch_count=len(ids), seen=ids, near=near)


def _list_interconnect_devices() -> list[str]:
    """Return the node's InfiniBand and Slingshot (cxi) devices, such as "infiniband/mlx5_0"."""
    folders = filter(Path.is_dir, (Path("/sys/class/infiniband"), Path("/sys/class/cxi")))
    return [f"{kind.name}/{entry.name}" for kind in folders for entry in sorted(kind.iterdir())]


def _detect_container(environment: Mapping[str, str]) -> ContainerInfo | None:
    if variables := recorded.detect_container(environment):
        labels = json.loads(_IMAGE_LABELS.read_text()) if _IMAGE_LABELS.is_file() else {}
        image = variables.get("APPTAINER_CONTAINER") or variables.get("SINGULARITY_CONTAINER")
        texts = {str(name): str(value) for name, value in labels.items()}
        return ContainerInfo(kind="apptainer", image=image, labels=texts)
    return ContainerInfo(kind="docker") if Path("/.dockerenv").exists() else None


def _find_user_site_packages() -> str | None:
    import site

    folder = site.getusersitepackages()
    return folder if folder in sys.path else None


def _loaded_transport_libraries() -> list[str]:
    return [title for name, title in _LIBRARIES.items() if find_loaded_library(name)]


def _parse_omp_num_threads(text: str) -> int | None:
    # OMP_NUM_THREADS="4,2" gives nested levels; the outer one counts.
    first = text.partition(",")[0].strip()
    return int(first) if first.isdigit() and int(first) > 0 else None
