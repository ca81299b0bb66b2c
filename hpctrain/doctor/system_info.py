"""Data model of what `hpctrain doctor` learns about one rank's process, node and container.

The facts are all-gathered as JSON. None, or an entry in `unknown`, means that a fact could not be
determined; nothing is guessed.
"""

from __future__ import annotations

from pydantic import Field

from hpctrain.config_base import Table


class FilesystemInfo(Table):
    """Type, size and free space of the file system that holds a directory."""

    folder: str
    type: str | None
    """The type in /proc/self/mounts, such as "ext4", "lustre" or "tmpfs"."""
    free_bytes: int
    total_bytes: int
    writable: bool


class GpuInfo(Table):
    """The GPUs of a node, and those that are visible to this rank."""

    devices: list[str]
    """Device files of the node, without /dev/."""
    visible: str | None = None
    """CUDA_VISIBLE_DEVICES, ROCR_VISIBLE_DEVICES or HIP_VISIBLE_DEVICES, as NAME=value."""
    torch_count: int | None = None
    """Number of GPUs that torch sees; None if there is no device file, so torch was not queried."""
    seen: list[str] = Field(default_factory=list)
    """IDs of the visible GPUs in torch's order; ranks that see the same GPU get the same ID."""
    near: list[list[int]] = Field(default_factory=list)
    """The logical CPUs local to each visible GPU; empty if unknown."""


class ContainerInfo(Table):
    """The runtime, image and labels of the container in which a rank runs."""

    kind: str
    """The container runtime: "apptainer" (also for Singularity) or "docker"."""
    image: str | None = None
    labels: dict[str, str] = Field(default_factory=dict)


class MpiInfo(Table):
    """Rank, world size, version and thread level reported by the initialized MPI library."""

    rank: int
    size: int
    library: str
    standard: str
    thread_level: str
    mpi4py: str
    allreduce: str
    loaded: str | None
    """Path of the loaded libmpi."""
    transports: list[str]
    """Loaded communication libraries, such as "ucx"; Open MPI also loads some it does not use."""


class ImportTestResult(Table):
    """The result of test-importing torch, Horovod, MPI and numba in a child process."""

    torch: dict[str, str | bool | None] | None = None
    trainer: str = ""
    """A description of the required packages that are too old."""
    horovod: dict[str, str | bool | list[str] | None] | None = None
    mpi: dict[str, str | None] | None = None
    numba: dict[str, str] | None = None
    problems: dict[str, str] = Field(default_factory=dict)
    """The error message of each library that failed to import."""


class JobAllocation(Table):
    """The SLURM or PBS job in which this process runs; only rank 0 queries it."""

    scheduler: str
    job: str
    nodes: int | None = None
    seconds_left: float | None = None
    source: str = ""
    """The source of `seconds_left`, or the reason why it is unknown."""


class Facts(Table):
    """System information about one rank: software versions, hardware, limits and MPI details.

    The `hpctrain doctor` command collects it on every rank, and checks it for problems.
    """

    rank: int
    """The rank according to the launcher, and according to MPI once that is initialized."""
    host: str
    launcher: str
    launcher_family: str
    launcher_size: int | None
    versions: dict[str, str | None]
    processor: str | None = None
    boot_id: str | None = None
    """The kernel's boot ID, which two ranks share exactly if they run on the same kernel."""
    user_namespace: str | None = None
    in_user_namespace: bool | None = None
    cores: list[int] | None = None
    """The logical CPUs that this process may use."""
    cores_of_node: int | None = None
    omp_threads: int | None = None
    """OMP_NUM_THREADS, None if it is not set to a number."""
    gpus: GpuInfo | None = None
    fabric: list[str] = Field(default_factory=list)
    """Fast network devices of the node, such as "infiniband/mlx5_0"."""
    memlock_bytes: int | None = None
    """Limit of locked memory; -1: none."""
    open_files: int | None = None
    temporary: FilesystemInfo | None = None
    tmpdir_letters: int | None = None
    """Length of the TMPDIR path, if DataLoader workers create their sockets there."""
    shared_memory: FilesystemInfo | None = None
    container: ContainerInfo | None = None
    user_site: str | None = None
    """The user's site-packages directory, if it is on this Python's path."""
    topology: dict[str, str] = Field(default_factory=dict)
    """SLURMD_NODENAME, SLURM_TOPOLOGY_ADDR and its pattern, as far as they are set."""
    settings: dict[str, str] = Field(default_factory=dict)
    """Variables that choose MPI's transport."""
    allocation: JobAllocation | None = None
    probe: ImportTestResult | None = None
    """The result of the import probe, on the first rank of each node."""
    mpi: MpiInfo | None = None
    """Details of the MPI library, or None if MPI was not initialized."""
    unknown: dict[str, str] = Field(default_factory=dict)
    """The error message of each fact that could not be determined."""
