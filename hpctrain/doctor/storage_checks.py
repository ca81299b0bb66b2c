"""Doctor check of the run directory's file system: type, free space, write time and visibility."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median

from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.filesystem_type import MEMORY_FILESYSTEMS, get_filesystem_info
from hpctrain.doctor.system_info import FilesystemInfo
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic
from hpctrain.transport.communicator import Communicator
from hpctrain.units import format_duration, format_memory, join_truncated

_SMALL_BYTES = 4 << 10
_BIG_BYTES = 4 << 20
_SMALL_WRITES = 3
_MIN_FREE_BYTES = 1 << 30
_SLOW_WRITE_S = 1.0
_VISIBILITY_TIMEOUT_S = 3.0
_OUT_HINT = "--out FOLDER names another place, e.g. on the scratch file system"


@dataclass(frozen=True)
class StorageTestResult:
    """Results of test writes to the file system that will hold checkpoints and logs.

    They cover its type, free space and write times, and whether all nodes see the written file.
    """

    folder: str
    """The existing directory that was tested."""
    problem: str
    """The reason why writing failed, or "" if it succeeded."""
    type: str | None
    free_bytes: int
    small_s: float
    """Median time of writing 4 KiB, flushing it and renaming it."""
    big_s: float
    """Time of writing 4 MiB, flushing it and renaming it."""
    blind: tuple[str, ...]
    """Other nodes on which the file did not appear within 3 s."""
    n_nodes: int


def measure_storage_writes(out: Path, comm: Communicator | None) -> StorageTestResult | None:
    """Test the file system for checkpoints: time writes, and check that all nodes see them.

    Rank 0 writes a test file, and one rank of each node looks for it. Collective.

    Args:
        out: The parent directory of run directories. If it does not exist, its nearest existing
            ancestor is tested.
        comm: All ranks, or None for a local test.

    Returns:
        The results on rank 0, and None on the other ranks.
    """
    storage = None
    path = None
    if comm is None or comm.rank == 0:
        storage, path = _write_test_file(out)
    if comm is None:
        _remove_test_file(path)
        return storage
    name = comm.broadcast_json(str(path) if path else "")
    visible = True
    if name and comm.topology.local_rank(comm.rank) == 0:
        visible = _wait_until_file_visible(Path(name))
    by_rank = comm.allgather_json(visible)
    _remove_test_file(path)
    if storage is None:
        return None
    blind = [comm.topology.hosts[rank] for rank, saw in enumerate(by_rank) if not saw]
    return replace(storage, blind=tuple(blind), n_nodes=comm.topology.n_nodes)


def check_output_filesystem(storage: StorageTestResult) -> Iterator[Finding]:
    """Check that the file system for checkpoints and logs is fit for training.

    It must be writable, shared by all nodes and persistent, and have enough space and speed.
    """
    values = asdict(storage)
    if storage.problem:
        text = f"{storage.folder}: {storage.problem}"
        yield Finding("run_folder", "fault", text, _OUT_HINT, values)
        return
    is_shared = storage.n_nodes > 1 and not storage.blind
    shared = f", seen by all {storage.n_nodes} nodes" if is_shared else ""
    small = format_duration(storage.small_s)
    big = format_duration(storage.big_s)
    text = f"{storage.folder}: {storage.type or 'unknown type'}, "
    text += f"{format_memory(storage.free_bytes)} free{shared}; "
    text += f"write + fsync + rename: 4 KiB {small}, 4 MiB {big}"
    if storage.blind:
        text += f"; not seen on {join_truncated(storage.blind)}"
        fix = "runs need a folder that all nodes share; " + _OUT_HINT
        yield Finding("run_folder", "fault", text, fix, values)
    elif storage.type in MEMORY_FILESYSTEMS or storage.type == "overlay":
        medium = "in memory" if storage.type in MEMORY_FILESYSTEMS else "the container's own layer"
        fix = f"this is {medium} and is lost with the node or container; " + _OUT_HINT
        yield Finding("run_folder", "warning", text, fix, values)
    elif storage.free_bytes < _MIN_FREE_BYTES:
        yield Finding("run_folder", "warning", text, "free up space; " + _OUT_HINT, values)
    elif storage.big_s > _SLOW_WRITE_S:
        fix = "checkpoints take this long for every few MB: write them less often;  " + _OUT_HINT
        yield Finding("run_folder", "warning", text, fix, values)
    else:
        yield Finding("run_folder", "ok", text, values=values)


def _write_test_file(out: Path) -> tuple[StorageTestResult, Path | None]:
    """Measure how long it takes to write, fsync and rename a small and a large file. Local.

    Returns the measurements and the path of the file, which is kept so that other nodes can check
    that they see it. The path is None if writing failed.
    """
    folder = out.absolute()
    while not folder.is_dir() and folder != folder.parent:
        folder = folder.parent
    try:
        info: FilesystemInfo | None = get_filesystem_info(folder)
    except OSError:
        info = None
    type_ = info.type if info else None
    free = info.free_bytes if info else 0
    path = folder / f".hpctrain-doctor-{os.getpid()}"
    try:
        small_s = median(_time_durable_write(path, _SMALL_BYTES) for _ in range(_SMALL_WRITES))
        big_s = _time_durable_write(path, _BIG_BYTES)
    except OSError as error:
        _remove_test_file(path)
        problem = f"cannot be written: {format_os_error(error)}"
        failure = StorageTestResult(
            str(folder), problem, type_, free, small_s=0.0, big_s=0.0, blind=(), n_nodes=1
        )
        return failure, None
    result = StorageTestResult(str(folder), "", type_, free, small_s, big_s, blind=(), n_nodes=1)
    return result, path


def _time_durable_write(path: Path, n_bytes: int) -> float:
    data = b"\0" * n_bytes
    began_s = time.perf_counter()
    write_atomic(path, data)
    return time.perf_counter() - began_s


def _wait_until_file_visible(path: Path) -> bool:
    """Wait a few seconds for the test file that rank 0 wrote to be visible on this node. Local.

    Returns whether it appeared at its full size. Network file systems show new files with a delay.
    """
    deadline_s = time.monotonic() + _VISIBILITY_TIMEOUT_S
    while True:
        with suppress(OSError):
            if path.stat().st_size == _BIG_BYTES:
                return True
        with suppress(OSError):
            os.listdir(path.parent)  # makes NFS refresh its cache from the server
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.05)


def _remove_test_file(path: Path | None) -> None:
    if path is not None:
        path.unlink(missing_ok=True)
