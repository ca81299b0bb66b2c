"""Doctor check of the run directory's file system: type, free space, write time and visibility."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median

from hpctrain.doctor.facts import Space
from hpctrain.doctor.filesystem_type import IN_MEMORY, space
from hpctrain.doctor.finding import Finding, some
from hpctrain.runs.checkpoint.atomic_io import reason, write_durably
from hpctrain.transport.communicator import Communicator
from hpctrain.units import memory_text, time_text

_BIG_BYTES = 4 << 20
_SMALL_WRITES = 3
_MIN_FREE_BYTES = 1 << 30
_SLOW_WRITE_S = 1.0
_SEEN_WITHIN_S = 3.0
_OTHER = "--out FOLDER names another place, e.g. on the scratch file system"


@dataclass(frozen=True)
class Stored:
    """The results of test writes to the file system that holds the run directories."""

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


def try_folder(out: Path, comm: Communicator | None) -> Stored | None:
    """Time test writes on rank 0, and check that every node can see the file. Collective.

    Args:
        out: The parent directory of run directories. If it does not exist, its nearest existing
            ancestor is tested.
        comm: All ranks, or None for a local test.

    Returns:
        The results on rank 0, and None on the other ranks.
    """
    storage, path = None, None
    if comm is None or comm.rank == 0:
        storage, path = _write(out)
    if comm is None:
        _remove(path)
        return storage
    name = comm.broadcast_json(str(path) if path else "")
    visible = True
    if name and comm.topology.local_rank(comm.rank) == 0:
        visible = _appears(Path(name))
    by_rank = comm.allgather_json(visible)
    _remove(path)
    if storage is None:
        return None
    blind = [comm.topology.hosts[rank] for rank, saw in enumerate(by_rank) if not saw]
    return replace(storage, blind=tuple(blind), n_nodes=comm.topology.n_nodes)


def check(storage: Stored) -> Iterator[Finding]:
    """Check that the file system is writable, shared, persistent, large and fast enough."""
    values = asdict(storage)
    if storage.problem:
        yield Finding("run_folder", "fault", f"{storage.folder}: {storage.problem}", _OTHER, values)
        return
    shared = ""
    if storage.n_nodes > 1 and not storage.blind:
        shared = f", seen by all {storage.n_nodes} nodes"
    text = (
        f"{storage.folder}: {storage.type or 'unknown type'}, {memory_text(storage.free_bytes)} "
        f"free{shared}; write + fsync + rename: 4 KiB {time_text(storage.small_s)}, 4 MiB "
        f"{time_text(storage.big_s)}"
    )
    if storage.blind:
        text += f"; not seen on {some(storage.blind)}"
        fix = "runs need a folder that all nodes share; " + _OTHER
        yield Finding("run_folder", "fault", text, fix, values)
    elif storage.type in IN_MEMORY or storage.type == "overlay":
        medium = "in memory" if storage.type in IN_MEMORY else "the container's own layer"
        fix = f"this is {medium} and is lost with the node or container; " + _OTHER
        yield Finding("run_folder", "warning", text, fix, values)
    elif storage.free_bytes < _MIN_FREE_BYTES:
        yield Finding("run_folder", "warning", text, "free up space; " + _OTHER, values)
    elif storage.big_s > _SLOW_WRITE_S:
        fix = "checkpoints take this long for every few MB: write them less often;  " + _OTHER
        yield Finding("run_folder", "warning", text, fix, values)
    else:
        yield Finding("run_folder", "ok", text, values=values)


def _write(out: Path) -> tuple[Stored, Path | None]:
    """Time durable writes, and return the results and the file left for other nodes. Local."""
    folder = out.absolute()
    while not folder.is_dir() and folder != folder.parent:
        folder = folder.parent
    try:
        info: Space | None = space(folder)
    except OSError:
        info = None
    type_, free = (info.type, info.free_bytes) if info else (None, 0)
    path = folder / f".hpctrain-doctor-{os.getpid()}"
    try:
        small_s = median(_timed_write(path, 4096) for _ in range(_SMALL_WRITES))
        big_s = _timed_write(path, _BIG_BYTES)
    except OSError as error:
        _remove(path)
        problem = f"cannot be written: {reason(error)}"
        return Stored(str(folder), problem, type_, free, 0.0, 0.0, (), 1), None
    return Stored(str(folder), "", type_, free, small_s, big_s, (), 1), path


def _timed_write(path: Path, n_bytes: int) -> float:
    data = b"\0" * n_bytes
    began_s = time.perf_counter()
    write_durably(path, data)
    return time.perf_counter() - began_s


def _appears(path: Path) -> bool:
    """Return whether the complete test file appears in time; network file systems lag. Local."""
    deadline_s = time.monotonic() + _SEEN_WITHIN_S
    while True:
        try:
            if path.stat().st_size == _BIG_BYTES:
                return True
            os.listdir(path.parent)  # makes NFS refresh its cache from the server
        except OSError:
            pass
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.05)


def _remove(path: Path | None) -> None:
    if path is not None:
        path.unlink(missing_ok=True)
