"""Recognizes exceptions that only report the death or the absence of another process.

When a rank is killed, the other ranks get an error from their communication library within a step.
Such an attempt can be retried from the last checkpoint, whereas an exception in the user's own code
would occur again. The libraries have no exception types for this distinction, so their messages are
matched too; tests/faults/test_guards.py provokes the real errors of Gloo and of the DataLoader.
"""

from __future__ import annotations

import re
import traceback

_LIBRARY_ERRORS = (
    "torch.distributed.DistError",  # NCCL, the TCP store and the rendezvous
    "horovod.common.exceptions.HorovodInternalError",
    "mpi4py.MPI.Exception",
)
_LOSS_PATTERN = re.compile(
    r"gloo/transport/|Gloo connectFullMesh failed|Application timeout caused pair closure"
    r"|failed to pass monitoredBarrier|NCCL communicator was aborted|NCCL error"
    r"|Watchdog caught collective operation timeout|Horovod has been shut down"
    r"|^DataLoader worker \(pid.*\) (is killed by signal|exited unexpectedly)"
    r"|^DataLoader timed out after"
)
_MISUSE_PATTERN = re.compile(
    r"enforce fail|ncclInvalid(Usage|Argument)|Mismatched |Requested to .* with the same name"
    r"|MPI_ERR_(ARG|BUFFER|COMM|COUNT|OP|RANK|ROOT|TAG|TRUNCATE|TYPE)\b|[Mm]essage truncated"
    r"|^Invalid "
)
"""Errors of the same libraries that a wrong call causes, and that a retry would repeat."""
_WORKER_IPC_MODULE = "torch.multiprocessing.reductions"
"""The module that fetches a batch's shared memory from the DataLoader worker that produced it."""


def is_peer_failure(error: BaseException) -> bool:
    """Return whether an exception, or any of its causes, reports the loss of a process.

    A lost process is another rank that died or timed out, or a DataLoader worker that was killed.
    """
    visited: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in visited:
        if _matches_peer_failure(cause):
            return True
        visited.add(id(cause))
        cause = cause.__cause__
    return False


def _matches_peer_failure(error: BaseException) -> bool:
    """Return whether an exception reports that another rank or a DataLoader worker was lost.

    Only the exception itself is examined, not its chain of causes.
    """
    if isinstance(error, (ConnectionError, EOFError, FileNotFoundError)):
        frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
        return any(frame.f_globals.get("__name__") == _WORKER_IPC_MODULE for frame in frames)
    if not isinstance(error, RuntimeError) or _MISUSE_PATTERN.search(str(error)):
        return False
    classes = {f"{kind.__module__}.{kind.__name__}" for kind in type(error).__mro__}
    return bool(classes.intersection(_LIBRARY_ERRORS) or _LOSS_PATTERN.search(str(error)))
