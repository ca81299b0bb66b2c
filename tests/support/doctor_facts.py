"""Makes up what `hpctrain doctor` finds on a rank."""

from __future__ import annotations

from typing import Any

from hpctrain.doctor.system_info import (
    Facts,
    FilesystemInfo,
    GpuInfo,
    MpiInfo,
)

OPEN_MPI = "Open MPI v5.0.11, package: Open MPI someone"
VERSIONS = {"hpctrain": "0.1.0", "python": "3.11.7", "torch": "2.6.0", "horovod": "0.28.1"}


def mpi(rank: int, size: int, **changes: Any) -> MpiInfo:
    defaults = {
        "library": OPEN_MPI,
        "standard": "3.1",
        "thread_level": "multiple",
        "mpi4py": "4.1.2",
        "allreduce": "ring",
        "loaded": "/lib/libmpi.so.40",
        "transports": ["ucx"],
    }
    return MpiInfo(rank=rank, size=size, **{**defaults, **changes})


def disk(folder: str = "/tmp", **changes: Any) -> FilesystemInfo:
    defaults = {"type": "ext4", "free_bytes": 1 << 36, "total_bytes": 1 << 37, "writable": True}
    return FilesystemInfo(folder=folder, **{**defaults, **changes})


def facts(rank: int, size: int = 1, **changes: Any) -> Facts:
    """One healthy rank of `size`, two to a node, each bound to a core of its own."""
    defaults: dict[str, Any] = {
        "host": f"n{rank // 2}",
        "launcher": "Open MPI's mpirun",
        "launcher_family": "openmpi",
        "launcher_size": size,
        "versions": VERSIONS,
        "processor": "a processor",
        "boot_id": f"boot-{rank // 2}",
        "user_namespace": "user:[1]",
        "cores": [rank % 2],
        "cores_of_node": 2,
        "omp_threads": 1,
        "gpus": GpuInfo(devices=[]),
        "memlock_bytes": -1,
        "open_files": 4096,
        "temporary": disk(),
        "shared_memory": disk("/dev/shm", type="tmpfs"),
        "mpi": mpi(rank, size),
    }
    return Facts(rank=rank, **{**defaults, **changes})
