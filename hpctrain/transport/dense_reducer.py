"""Factory for the dense gradient reducer: Horovod, MPI, NCCL, or threads in tests.

As in DDP, a reducer is the object that sums gradient buckets over the ranks. Its interface is
`DenseReducer` in `communicator.py`.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Literal

import torch

from hpctrain.transport.communicator import Communicator, DenseReducer
from hpctrain.transport.group_timeouts import NO_TIMEOUT_S
from hpctrain.transport.half_allreduce import WireDtype

if TYPE_CHECKING:
    from hpctrain.transport.script_process_groups import ScriptProcessGroups


def make_dense_reducer(
    backend: Literal["auto", "horovod", "mpi", "nccl"],
    wire_dtype: Literal["native", "float32", "float16", "bfloat16"],
    names: Sequence[str],
    comm: Communicator,
    device: torch.device,
    stall_check_s: float,
    abort_s: float | None = None,
    *,
    scatter: bool = False,
    gradient_bytes: int = 0,
    torch_ranks: Sequence[int] | None = None,
    script_groups: ScriptProcessGroups | None = None,
) -> DenseReducer | None:
    """Create the object that all-reduces gradient buckets with MPI, NCCL or Horovod.

    Returns None if there is only one rank. Collective.

    Args:
        backend: The library that all-reduces the buckets.
        wire_dtype: The dtype in which gradients are sent.
        names: One name per bucket.
        comm: The participating ranks.
        device: The device of the gradients.
        stall_check_s: Time after which Horovod's own stall check warns.
        abort_s: Timeout of an NCCL collective; None means no timeout.
        scatter: Reduce-scatter instead of all-reduce; `all_gather` later distributes the updated
            shards. Horovod does not support this, so MPI takes its place.
        gradient_bytes: The size of all buckets together. Horovod polls less often if it is large.
        torch_ranks: The ranks of `comm` in the script's torch.distributed, if NCCL is to use that.
        script_groups: The process groups for these ranks; see `NcclReducer`.

    Raises:
        BackendError: The backend is not available here.
    """
    if comm.size == 1:
        return None

    # Reducers only distinguish half precision from the gradient's own dtype.
    wire: WireDtype = "native" if wire_dtype == "float32" else wire_dtype
    if _is_thread_communicator(comm):
        from hpctrain.transport.threads import ThreadReducer

        return ThreadReducer(comm, names=names, wire_dtype=wire, scatter=scatter)

    from hpctrain.transport.backend_selection import choose_allreduce_backend

    chosen, note = choose_allreduce_backend(backend, comm, device, wire, torch_ranks)
    if chosen == "nccl":
        from hpctrain.transport.nccl_reducer import NcclReducer

        return NcclReducer(
            comm,
            names=names,
            wire_dtype=wire,
            scatter=scatter,
            device=device,
            timeout_s=abort_s or NO_TIMEOUT_S,
            torch_ranks=torch_ranks,
            script_groups=script_groups,
        )

    if chosen == "horovod" and not scatter:
        from hpctrain.transport.horovod_reducer import make_horovod_reducer

        return make_horovod_reducer(
            comm,
            names=names,
            wire_dtype=wire,
            stall_check_s=stall_check_s,
            device=device,
            gradient_bytes=gradient_bytes,
        )

    from hpctrain.transport.mpi_reducer import MpiReducer

    reducer = MpiReducer(comm, names=names, wire_dtype=wire, scatter=scatter)
    if note:  # tell the user why "auto" has passed over NCCL or Horovod
        reducer.algorithm += f" ({note})"
    return reducer


def register_horovod_process_sets(
    comm: Communicator, labels: Sequence[Hashable], stall_check_s: float
) -> None:
    """Register a Horovod process set for each group of equally labeled ranks.

    Each group can then create its own Horovod reducers. Collective over all ranks.

    Raises:
        BackendError: Horovod is not available here.
    """
    if not _is_thread_communicator(comm):
        from hpctrain.transport.horovod_reducer import add_process_sets

        add_process_sets(comm, labels, stall_check_s)


def horovod_step_metrics(reducer: DenseReducer | None) -> dict[str, float]:
    """Return the number of Horovod all-reduces in the last step, as a metric to log. Local.

    The result is empty for other backends.
    """
    completed = getattr(reducer, "completed", 0)  # only `HorovodReducer` counts them
    if not completed:
        return {}
    return {"horovod_allreduces": completed}


def _is_thread_communicator(comm: Communicator) -> bool:
    """Return True if the ranks are simulated by threads of one process. Local."""
    threads = sys.modules.get("hpctrain.transport.threads")  # imported only if it is in use
    return threads is not None and isinstance(comm, threads.ThreadCommunicator)
