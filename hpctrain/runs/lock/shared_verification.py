"""Divides the verification of a checkpoint among the ranks, while rank 0 directs the search."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpctrain.errors import DataError
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.runs.checkpoint.kept_tensors import TensorKeeper


def verify_on_all_ranks(
    comm: Communicator, folder: Path, files: dict[str, Any], keeper: TensorKeeper | None = None
) -> None:
    """Check a checkpoint's files on rank 0 and on the ranks that are in `verify_until_answer`.

    Raises:
        DataError: A file is missing or damaged. The message names it.
    """
    if comm.size == 1:
        _check_own_files(comm, folder, files, keeper)
        return
    comm.broadcast_json({"verify": str(folder.absolute()), "files": files})
    for rank, problem in enumerate(_verify_own_files(comm, folder, files, keeper)):
        if problem:
            hosts = comm.topology.hosts
            where = f" (on {hosts[rank]})" if hosts[rank] != hosts[0] else ""
            raise DataError(problem + where)


def verify_until_answer(comm: Communicator, keeper: TensorKeeper | None = None) -> Any:
    """Verify the checkpoints that rank 0 names, and return its first other broadcast message."""
    while True:
        message = comm.broadcast_json(None)
        if not isinstance(message, dict) or "verify" not in message:
            return message
        with warn_if_slow(f"checking {message['verify']}"):
            _verify_own_files(comm, Path(message["verify"]), message["files"], keeper)


def _verify_own_files(
    comm: Communicator, folder: Path, files: dict[str, Any], keeper: TensorKeeper | None
) -> list[str]:
    """Check this rank's share of the files, and return each rank's problem or "". Collective."""
    problem = ""
    try:
        _check_own_files(comm, folder, files, keeper)
    except DataError as error:
        problem = str(error)
    except OSError as error:
        problem = f"{error.filename or folder}: {format_os_error(error)}"
    return comm.allgather_json(problem)


def _check_own_files(
    comm: Communicator, folder: Path, files: dict[str, Any], keeper: TensorKeeper | None
) -> None:
    # The files of the old rank r belong to rank r modulo the world size.
    own = {n: f for n, f in files.items() if manifest.writer_of(n) % comm.size == comm.rank}
    hasher: manifest.FileHasher = manifest.hash_file
    if keeper:
        # Any tensors kept so far belong to a newer checkpoint, which was rejected.
        keeper.kept.clear()
        # Keep tensors only at the same world size; otherwise they might not fit a rank's memory.
        saved_size = max(map(manifest.writer_of, files)) + 1
        if saved_size == comm.size:
            hasher = keeper.hash_file
    manifest.check_files(folder, own, hasher)
